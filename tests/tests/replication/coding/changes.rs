//! Every kind of change to a coded file has the same result as on a local file, and `coding off` restores the replicas.

use super::volume::{CELL, Coded, MIB, ROW, SMALL_SEGMENTS, contents, must_hold, open_to_write, write_synced};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::mapping::Mapping;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::run::shell;
use brickfs_tests::scrub::Scrub;
use rustix::fs::{FallocateFlags, copy_file_range, fallocate};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Each file begins with three whole segments.
const SIZE: usize = 3 * MIB;

type Change = fn(&Path, &File) -> anyhow::Result<()>;

/// Each change gets a file of its own, so that it meets coded rows.
const CHANGES: [(&str, Change); 13] = [
    ("source", |_, _| Ok(())),
    ("overwritten", |_, file| {
        let writes = [(ROW + 5, 1), (3 * ROW - 10, 20), (MIB - CELL, ROW), (2 * MIB, ROW), (SIZE - 1, 1)];
        writes.into_iter().try_for_each(|(offset, length)| write(file, offset, length))
    }),
    ("rewritten", |_, file| (0..SIZE - ROW).step_by(50_000).try_for_each(|offset| write(file, offset, 50_000))),
    ("appended", |path, _| Ok(File::options().append(true).open(path)?.write_all(&[7; ROW + 100])?)),
    ("written-across-the-end", |_, file| write(file, SIZE - 100, 200)),
    ("cut-in-a-row", |_, file| resize(file, &[MIB + ROW + 1000])),
    ("cut-and-extended", |_, file| resize(file, &[MIB + ROW + 1000, SIZE + 5])),
    ("cut-between-rows-and-written", |_, file| resize(file, &[2 * ROW]).and_then(|()| write(file, 2 * MIB + 7, 9))),
    ("emptied-and-extended", |_, file| resize(file, &[0, SIZE])),
    ("punched", |_, file| {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let holes = [(100, 5000), (2 * ROW, ROW), (MIB - 1000, MIB + 2000)];
        Ok(holes.into_iter().try_for_each(|(offset, length)| fallocate(file, flags, offset as u64, length as u64))?)
    }),
    ("copied", |path, _| shell(r#"cp "$1" "$1.copy""#, &[&path])?.ok().map(drop)),
    ("copied-into", |path, file| {
        let (source, mut from, mut to) = (File::open(path.with_file_name("source"))?, 777, MIB as u64 - 5000);
        while let left @ 1.. = MIB.saturating_sub(from as usize) {
            ensure!(copy_file_range(&source, Some(&mut from), file, Some(&mut to), left)? > 0, "the source has ended");
        }
        Ok(())
    }),
    ("mapped", |_, file| {
        let mut mapping = Mapping::of(file, SIZE, true)?;
        (0..SIZE).step_by(3 * ROW + 1).for_each(|at| mapping.set(at, mapping.get(SIZE - 1 - at)));
        Ok(mapping.sync()?)
    }),
];

fn write(file: &File, offset: usize, length: usize) -> anyhow::Result<()> {
    Ok(file.write_all_at(&vec![0xee; length], offset as u64)?)
}

fn resize(file: &File, sizes: &[usize]) -> anyhow::Result<()> {
    Ok(sizes.iter().try_for_each(|size| file.set_len(*size as u64))?)
}

fn change_all(directory: &Path) -> anyhow::Result<()> {
    for (name, change) in CHANGES {
        let path = directory.join(name);
        let file = open_to_write(&path)?;
        change(&path, &file).and_then(|()| Ok(file.sync_all()?)).at(&path)?;
    }
    Ok(())
}

#[test]
fn coded_files_change_like_local_ones_and_coding_off_makes_them_plain() {
    case(MOUNT, |case| {
        let (volume, model) = (Coded::start(case, 3, None)?, case.in_memory()?);
        volume.code(SMALL_SEGMENTS)?;
        volume.on_new_mount(|root| {
            (0..).zip(CHANGES).try_for_each(|(stream, (name, _))| {
                let data = contents(case, stream, SIZE);
                write_synced(&model.join(name), &data).and_then(|()| write_synced(&root.join(name), &data))
            })
        })?;
        CHANGES.iter().try_for_each(|(name, _)| volume.wait_coded(name, 0..SIZE))?;

        change_all(&model)?;
        volume.on_new_mount(change_all)?;
        let names = CHANGES.iter().map(|(name, _)| *name).chain(["copied.copy"]);
        let files = names.map(|name| Ok((name, fs::read(model.join(name))?))).collect::<anyhow::Result<Vec<_>>>()?;
        let compare = |root: &Path| files.iter().try_for_each(|(name, data)| must_hold(&root.join(name), data));
        volume.on_new_mount(compare).context("after the changes")?;
        // An isolated write makes only its own row plain, and reading makes none plain.
        volume.check_coded("overwritten", 2 * MIB + ROW..SIZE - ROW)?;
        volume.check_coded("source", 0..SIZE)?;

        volume.set("coding", "off")?;
        volume.wait_fragments(&BTreeSet::new())?;
        files.iter().try_for_each(|(name, data)| volume.wait_plain(name, data))?;
        volume.on_new_mount(compare).context("after 'coding off'")?;
        volume.copies.heal(1, "check", 0)?;
        Scrub::new(volume.copies.nodes.socket(1), VOLUME).must_find_nothing()
    });
}
