//! 4+2 with its real geometry on six nodes with XFS: the space that it saves, and the loss of any two nodes.

use super::volume::{
    CELL, Coded, MIB, WITHIN, contents, data_ranges, must_equal, must_hold, open_to_write, write_synced,
};
use anyhow::{Context as _, bail, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::LOOP_MOUNT;
use brickfs_tests::tree::xattrs_of;
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, setxattr, statvfs};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read as _;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

const ROW: usize = 4 * CELL;
/// One whole segment and a part of the next.
const LARGE_ROWS: Range<usize> = 0..68 * MIB;
/// The tail stays plain.
const LARGE: usize = LARGE_ROWS.end + 1000;
/// `cap_net_raw=ep`
const CAPABILITY: [u8; 20] = [1, 0, 0, 2, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// The data of a sparse file. The last range is less than a row.
const SPARSE: [Range<usize>; 3] = [MIB..3 * MIB, 5 * MIB + CELL..7 * MIB + CELL, 9 * MIB..9 * MIB + CELL];

fn start(case: &Case) -> anyhow::Result<Coded> {
    Coded::start(case, 6, Some((Kind::Xfs, 400)))
}

/// Waits until `df` shows that the disks together use at most so much.
fn wait_used(volume: &Coded, most: usize) -> anyhow::Result<()> {
    eventually_ok("the disks have freed the space", WITHIN, || {
        let found = used(volume)?;
        ensure!(found <= most, "they use {found} bytes, which is {} too many", found - most);
        Ok(())
    })
}

fn used(volume: &Coded) -> anyhow::Result<usize> {
    let used = |path| statvfs(path).map(|stat| ((stat.f_blocks - stat.f_bfree) * stat.f_frsize) as usize).at(path);
    volume.disks.iter().map(|disk| used(disk.path())).sum()
}

/// Creates an empty file in a set, and returns its name.
fn create_in(volume: &Coded, root: &Path, set: usize) -> anyhow::Result<String> {
    for name in (0..100).map(|number| format!("file-{number}")) {
        write_synced(&root.join(&name), b"")?;
        if volume.set_of(&name)? == set {
            return Ok(name);
        }
    }
    bail!("no name belongs to set {set}")
}

#[test]
fn a_large_file_takes_one_and_a_half_times_its_size_until_it_is_deleted_and_closed() {
    case(LOOP_MOUNT, |case| {
        let (volume, data) = (start(case)?, contents(case, 0, LARGE));
        let empty = used(&volume)?;
        volume.on_new_mount(|root| {
            // XFS allocates beyond the end of a growing replica, with or without coding, and can keep that for minutes.
            let file = File::create(root.join("large")).at(root)?;
            file.set_len(LARGE as u64)
                .and_then(|()| file.write_all_at(&data, 0))
                .and_then(|()| file.sync_all())
                .at(root)
        })?;
        ensure!(used(&volume)? >= empty + LARGE * 29 / 10, "the file does not begin with three replicas");
        volume.code("4+2")?;
        volume.wait_coded("large", LARGE_ROWS)?;
        wait_used(&volume, empty + LARGE * 16 / 10)?;
        volume.on_new_mount(|root| must_hold(&root.join("large"), &data))?;

        // The fragments of a file that is deleted later show when the set has collected its garbage.
        let (mount, fragments) = (volume.mount(2, "m")?, volume.fragments()?);
        let (root, mut found) = (mount.path(), Vec::new());
        let later = create_in(&volume, root, volume.set_of("large")?)?;
        write_synced(&root.join(&later), &data[..MIB])?;
        volume.wait_coded(&later, 0..MIB)?;
        let mut file = File::open(root.join("large")).at(root)?;
        ["large", &later].iter().try_for_each(|name| fs::remove_file(root.join(name)).at(name))?;
        volume.wait_fragments(&fragments)?;
        file.read_to_end(&mut found).context("cannot read the deleted file")?;
        must_equal(&found, &data)?;

        drop(file);
        volume.wait_fragments(&BTreeSet::new())?;
        wait_used(&volume, empty + LARGE / 10)?;
        mount.unmount()
    });
}

/// What programs can find out about a file, apart from its contents.
#[derive(PartialEq, Eq, Debug)]
struct Seen {
    size: u64,
    blocks: u64,
    mtime: (i64, i64),
    ctime: (i64, i64),
    data: Vec<Range<usize>>,
    xattrs: BTreeMap<String, Vec<u8>>,
}

impl Seen {
    fn of(path: &Path) -> anyhow::Result<Seen> {
        let meta = fs::metadata(path).at(path)?;
        Ok(Seen {
            size: meta.len(),
            blocks: meta.blocks(),
            mtime: (meta.mtime(), meta.mtime_nsec()),
            ctime: (meta.ctime(), meta.ctime_nsec()),
            data: data_ranges(path)?,
            xattrs: xattrs_of(path)?,
        })
    }
}

/// Makes the files `program`, `sparse` and `reserved`. Each gets its size first, or XFS would allocate beyond its end.
fn make_special_files(root: &Path, data: &[u8]) -> anyhow::Result<()> {
    let [program, sparse, reserved] = ["program", "sparse", "reserved"].map(|name| File::create(root.join(name)));
    let (program, sparse, reserved) = (program?, sparse?, reserved?);
    program.set_len(data.len() as u64)?;
    program.write_all_at(data, 0)?;
    setxattr(root.join("program"), "security.capability", &CAPABILITY, XattrFlags::empty())?;
    sparse.set_len(data.len() as u64)?;
    SPARSE.into_iter().try_for_each(|range| sparse.write_all_at(&data[range.clone()], range.start as u64))?;
    fallocate(&reserved, FallocateFlags::empty(), 0, 6 * MIB as u64)?;
    fallocate(&reserved, FallocateFlags::KEEP_SIZE, 6 * MIB as u64, 2 * MIB as u64)?;
    reserved.write_all_at(&data[..2 * MIB], 0)?;
    Ok([program, sparse, reserved].iter().try_for_each(File::sync_all)?)
}

#[test]
fn coding_keeps_times_blocks_holes_reservations_and_capabilities() {
    case(LOOP_MOUNT, |case| {
        let (volume, data, model) = (start(case)?, contents(case, 0, 10 * MIB + 1000), case.in_memory()?);
        make_special_files(&model, &data)?;
        volume.on_new_mount(|root| make_special_files(root, &data))?;
        let names = ["program", "sparse", "reserved"];
        let look = |root: &Path| names.iter().map(|name| Seen::of(&root.join(name))).collect();
        let before: Vec<Seen> = volume.on_new_mount(look)?;
        ensure!(before[0].xattrs.contains_key("security.capability") && before[1].data == SPARSE, "{before:?}");
        ensure!(before[2].blocks * 512 >= 8 * MIB as u64, "{before:?}");

        volume.code("4+2")?;
        volume.wait_coded("program", 0..10 * MIB)?;
        volume.wait_coded("sparse", SPARSE[0].clone())?;
        volume.wait_coded("sparse", 5 * MIB + ROW..7 * MIB)?;
        volume.wait_coded("reserved", 0..2 * MIB)?;
        let after = volume.on_new_mount(look)?;
        ensure!(after == before, "before: {before:?}\nafter:  {after:?}");
        for path in volume.replicas("reserved")? {
            ensure!(fs::metadata(&path)?.blocks() * 512 >= 6 * MIB as u64, "{} lacks its reservation", path.display());
        }
        for path in volume.replicas("program")? {
            ensure!(xattrs_of(&path)?.contains_key("security.capability"), "{} lacks its capability", path.display());
        }
        volume.on_new_mount(|root| {
            names.iter().try_for_each(|name| must_hold(&root.join(name), &fs::read(model.join(name))?))
        })
    });
}

/// The cluster survives the loss of two nodes only once five of them vote.
fn wait_five_voters(volume: &Coded) -> anyhow::Result<()> {
    let nodes = &volume.copies.nodes;
    eventually_ok("five nodes vote", WITHIN, || {
        let (leader, voters) = (nodes.leader()?, nodes.voters(1)?);
        ensure!(voters.len() == 5 && nodes.voters(leader)? == voters, "the voters are {voters:?}");
        Ok(())
    })
}

/// rook/rook 1795
#[test]
fn reads_and_overwrites_continue_without_any_two_nodes() {
    case(LOOP_MOUNT, |case| {
        let (mut volume, mut data) = (start(case)?, contents(case, 0, 16 * MIB));
        volume.code("4+2")?;
        volume.on_new_mount(|root| write_synced(&root.join("file"), &data))?;
        volume.wait_coded("file", 0..data.len())?;
        let set = volume.set_of("file")?;
        // The primary is 0, its backups are 1 and 2, and the other set has the rest.
        for (round, pair) in [[0, 1], [1, 2], [0, 3], [4, 5]].into_iter().enumerate() {
            wait_five_voters(&volume)?;
            let primary = volume.copies.primary(set, 1)?.0;
            let members = [set, 1 - set].into_iter().flat_map(|set| volume.copies.members(set));
            let mut order = Vec::from_iter(members.map(|(node, _)| *node));
            order.sort_by_key(|node| *node != primary);
            let victims = pair.map(|role| order[role]);
            let survivor = order.into_iter().find(|node| !victims.contains(node)).context("no survivor")?;
            let (mount, offset) = (volume.mount(survivor, "m")?, (round + 1) * 3 * MIB + CELL + 100);
            volume.check_coded("file", offset - CELL - 100..data.len())?;

            victims.iter().try_for_each(|node| volume.copies.nodes.kill(*node))?;
            let (path, without) = (mount.path().join("file"), || format!("without the nodes {victims:?}"));
            must_hold(&path, &data).with_context(without)?;
            data[offset..][..1000].fill(0xee);
            let file = open_to_write(&path)?;
            file.write_all_at(&[0xee; 1000], offset as u64).and_then(|()| file.sync_data()).with_context(without)?;
            drop(file);
            mount.unmount()?;
            volume.on_new_mount(|root| must_hold(&root.join("file"), &data)).with_context(without)?;

            victims.iter().try_for_each(|node| volume.copies.nodes.launch(*node))?;
            victims.iter().try_for_each(|node| volume.copies.nodes.wait_ready(*node))?;
            volume.copies.wait_whole(1)?;
        }
        volume.on_new_mount(|root| must_hold(&root.join("file"), &data))?;
        volume.copies.heal(1, "check", 0).map(drop)
    });
}
