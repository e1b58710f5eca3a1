//! Which reclaimed locks the servers accept.

use anyhow::{Context as _, bail, ensure};
use brickfs_common::lock_proofs::{FEATURE_LOCK_PROOFS, FEATURE_UNPROVEN_LOCKS};
use brickfs_proto::v1::reply::Answer;
use brickfs_proto::v1::{Call, Lock, Op, OpenObject, Reply};
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{self, Copies};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::impostor::{Shown, connect};
use brickfs_tests::locks::{self, Lock as Kind};
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::site::{ROOT, Site, VOLUME, WITHIN, lookup};
use brickfs_tests::wire::{Session, block_on, hello};
use std::fs::File;
use std::os::unix::fs::FileExt as _;

/// The flags of a lock request.
const UNLOCK: u32 = 0;
const SHARED: u32 = 1;
const EXCLUSIVE: u32 = 2;

/// A remote client that speaks the protocol itself, and has one file open.
struct Client {
    address: String,
    shown: Shown,
    greeting: Call,
    file: OpenObject,
    session: Session,
}

impl Client {
    /// The first client of a site creates the file, for root alone.
    async fn start(site: &Site, name: &str, rights: &[&str], features: u64) -> anyhow::Result<Client> {
        let (shown, address) = (Shown::of_bundle(&site.bundle(1, name, rights)?)?, site.nodes.address(1).to_owned());
        let mut greeting = hello(VOLUME, [7; 16]);
        greeting.hello.iter_mut().for_each(|hello| hello.features = features);
        let (mut session, _) = Session::over(connect(&address, Some(&shown)).await?, &greeting).await?;
        session.ask(Call { op: Op::MakeFile.into(), perm: 0o600, ..lookup(&ROOT, "file") }).await?;
        let attr = session.ask(lookup(&ROOT, "file")).await?.attr.context("no file")?;
        let file = OpenObject { gfid: attr.gfid, home: attr.home, count: 1 };
        let mut client = Client { address, shown, greeting, file, session };
        client.reclaims(None).await?;
        Ok(client)
    }

    /// Reconnects, and returns whether the server accepts the claim.
    async fn reclaims(&mut self, lock: Option<&Lock>) -> anyhow::Result<bool> {
        let hello = self.greeting.hello.as_mut().context("no handshake")?;
        hello.session += 1;
        (hello.open_objects, hello.locks) = (vec![self.file.clone()], lock.into_iter().cloned().collect());
        let (session, welcome) =
            Session::over(connect(&self.address, Some(&self.shown)).await?, &self.greeting).await?;
        self.session = session;
        Ok(!welcome.locks_lost)
    }

    /// The same, from a state in which the server knows of no lock and no refusal.
    async fn reclaims_afresh(&mut self, lock: &Lock) -> anyhow::Result<bool> {
        ensure!(self.reclaims(None).await?);
        self.reclaims(Some(lock)).await
    }

    async fn ask(&mut self, op: Op, flags: u32) -> anyhow::Result<Reply> {
        let gfid = self.file.gfid.clone();
        self.session.ask(Call { op: op.into(), gfid, owner: 1, length: 9, flags, ..Call::default() }).await
    }

    fn unproven(&self, flags: u32) -> Lock {
        Lock { gfid: self.file.gfid.clone(), owner: 1, last: 9, exclusive: flags == EXCLUSIVE, ..Lock::default() }
    }

    async fn lock(&mut self, flags: u32) -> anyhow::Result<Lock> {
        match self.ask(Op::Lock, flags).await? {
            Reply { errno: 0, answer: Some(Answer::Data(proof)), .. } => Ok(Lock { proof, ..self.unproven(flags) }),
            Reply { errno: 0, .. } => Ok(self.unproven(flags)),
            reply => bail!("no lock: {reply:?}"),
        }
    }
}

fn one_brick(case: &Case, brickd_args: &[&str]) -> anyhow::Result<Site> {
    let dir = case.in_memory()?;
    let mut nodes = Nodes::none(&dir)?;
    nodes.add(brickd_args)?;
    nodes.make_volume_over(1, VOLUME, 1, &[dir.join("brick")])?;
    Ok(Site { nodes, dir })
}

fn restart(site: &mut Site) -> anyhow::Result<()> {
    site.nodes.kill(1)?;
    site.nodes.start(1)?;
    // `volume sync` would wait until the clients have reconnected or lost their leases.
    eventually_ok("the volume is served", WITHIN, || {
        site.nodes.brickctl(1, &["volume", "status", VOLUME, "--check"])?.ok().map(drop)
    })
}

fn require_proofs(nodes: &Nodes, volume: &str) -> anyhow::Result<()> {
    nodes.brickctl(1, &["volume", "set", volume, "lock-reclaim", "verified"])?.ok().map(drop)
}

#[test]
fn a_proof_is_good_only_for_the_lock_that_was_granted() {
    case(&[Need::Root], |case| {
        let site = one_brick(case, &[])?;
        block_on(async {
            let mut client = Client::start(&site, "client", &[], FEATURE_LOCK_PROOFS).await?;
            let mut other = Client::start(&site, "other", &[], FEATURE_LOCK_PROOFS).await?;
            let lock = client.lock(SHARED).await?;
            let mut wrong = vec![
                client.unproven(SHARED),
                Lock { exclusive: true, ..lock.clone() },
                Lock { last: 10, ..lock.clone() },
                Lock { owner: 2, ..lock.clone() },
            ];
            for at in (0..lock.proof.len()).step_by(4) {
                let mut proof = lock.proof.to_vec();
                proof[at] ^= 1;
                wrong.push(Lock { proof: proof.into(), ..lock.clone() });
            }
            for claim in &wrong {
                ensure!(!client.reclaims_afresh(claim).await?, "accepted: {claim:?}");
            }
            ensure!(!other.reclaims_afresh(&lock).await?, "another client could use the proof");
            ensure!(client.reclaims_afresh(&Lock { first: 3, ..lock }).await?, "a part of the lock was refused");
            let mut squashed = Client::start(&site, "squashed", &["--squash-root"], FEATURE_LOCK_PROOFS).await?;
            ensure!(squashed.ask(Op::Lock, SHARED).await?.errno == libc::EACCES, "it locked a file of root");
            let mut old = Client::start(&site, "old", &["--squash-root"], 0).await?;
            ensure!(old.reclaims(Some(&Lock { last: 0, ..old.unproven(SHARED) })).await?);
            ensure!(old.ask(Op::Lock, SHARED).await?.errno == libc::EACCES, "it extended an unproven lock");
            Ok(())
        })
    });
}

#[test]
fn claims_without_a_proof_are_limited_and_can_be_forbidden() {
    for features in [0, FEATURE_LOCK_PROOFS | FEATURE_UNPROVEN_LOCKS] {
        case(&[Need::Root], |case| {
            let mut site = one_brick(case, &[])?;
            block_on(async {
                let mut writer = Client::start(&site, "writer", &[], features).await?;
                let mut reader = Client::start(&site, "reader", &["--ro"], features).await?;
                let (shared, exclusive) = (writer.unproven(SHARED), writer.unproven(EXCLUSIVE));
                ensure!(!reader.reclaims_afresh(&exclusive).await?, "a read-only client got a write lock");
                ensure!(reader.reclaims_afresh(&shared).await? && reader.reclaims(None).await?);
                writer.lock(EXCLUSIVE).await?;
                restart(&mut site)?;
                ensure!(reader.reclaims(Some(&shared)).await?, "nothing contradicts this false claim yet");
                ensure!(writer.reclaims(Some(&exclusive)).await?, "an old mount lost its lock");
                ensure!(!reader.reclaims_afresh(&shared).await?, "the lock has two holders");
                require_proofs(&site.nodes, VOLUME)?;
                ensure!(writer.reclaims(Some(&exclusive)).await?, "a lock that the server knows was refused");
                ensure!(!writer.reclaims_afresh(&exclusive).await?, "the option has no effect");
                Ok(())
            })
        });
    }
}

#[test] // PROTOCOL 16
fn of_two_clients_that_reclaim_one_lock_the_later_holder_keeps_it() {
    case(&[Need::Root], |case| {
        let mut site = one_brick(case, &[])?;
        block_on(async {
            let mut former = Client::start(&site, "former", &[], FEATURE_LOCK_PROOFS).await?;
            let mut holder = Client::start(&site, "holder", &[], FEATURE_LOCK_PROOFS).await?;
            let outdated = former.lock(EXCLUSIVE).await?;
            former.lock(UNLOCK).await?;
            let held = holder.lock(EXCLUSIVE).await?;
            ensure!(!former.reclaims(Some(&outdated)).await?, "without a restart");
            restart(&mut site)?;
            ensure!(holder.reclaims(Some(&held)).await? && !former.reclaims(Some(&outdated)).await?, "holder first");
            restart(&mut site)?;
            ensure!(former.reclaims(Some(&outdated)).await? && holder.reclaims(Some(&held)).await?, "holder last");
            ensure!(former.ask(Op::Read, 0).await.is_err(), "the former holder's session goes on");
            holder.lock(UNLOCK).await?;
            ensure!(!former.reclaims(Some(&outdated)).await?, "the former holder is not told");
            ensure!(former.reclaims(None).await?);
            former.lock(EXCLUSIVE).await.map(drop)
        })
    });
}

#[test] // PROTOCOL 16
fn a_primary_does_not_release_a_lock_that_its_holder_has_taken_to_a_newer_epoch() {
    case(&[Need::Root], |case| {
        let site = one_brick(case, &[])?;
        block_on(async {
            let mut holder = Client::start(&site, "holder", &[], FEATURE_LOCK_PROOFS).await?;
            let mut rival = Client::start(&site, "rival", &[], FEATURE_LOCK_PROOFS).await?;
            holder.lock(EXCLUSIVE).await?;
            let mut greeting = hello(VOLUME, [7; 16]);
            greeting.hello.iter_mut().for_each(|hello| (hello.session, hello.epochs) = (9, vec![2]));
            ensure!(Session::over(connect(&holder.address, Some(&holder.shown)).await?, &greeting).await.is_err());
            ensure!(rival.ask(Op::Lock, EXCLUSIVE).await?.errno == libc::EAGAIN, "the lock has two holders");
            Ok(())
        })
    });
}

#[test] // PROTOCOL 16
fn a_primary_does_not_delete_an_unlinked_file_that_its_opener_has_taken_to_a_newer_epoch() {
    case(&[Need::Root], |case| {
        let site = one_brick(case, &[])?;
        block_on(async {
            let mut opener = Client::start(&site, "opener", &[], 0).await?;
            // A new session counts from 1 again, and the server has seen that request number answered.
            opener.ask(Op::Renew, 0).await?;
            ensure!(opener.session.ask(Call { op: Op::Unlink.into(), ..lookup(&ROOT, "file") }).await?.errno == 0);
            let mut greeting = opener.greeting.clone();
            let hello = greeting.hello.as_mut().context("no handshake")?;
            (hello.session, hello.epochs, hello.open_objects) = (9, vec![2], Vec::new());
            let session = Session::over(connect(&opener.address, Some(&opener.shown)).await?, &greeting).await;
            ensure!(site.dir.join("brick/.brickfs/orphans").read_dir()?.count() == 1, "the file was deleted");
            ensure!(session.is_err());
            Ok(())
        })
    });
}

#[test]
fn an_upgraded_cluster_keeps_earlier_locks_and_proves_new_ones() {
    case(MOUNT, |case| {
        let mut site = one_brick(case, &["--max-protocol", "2"])?;
        let mount = site.mount(&site.add(1, "mount", &[])?, None, "m")?;
        let file = File::create(mount.path().join("early"))?;
        locks::set(&file, Kind::Exclusive, (0, 0))?;
        site.nodes.place_mut(1).args.clear();
        restart(&mut site)?;
        let mut client = block_on(Client::start(&site, "client", &[], FEATURE_LOCK_PROOFS))?;
        eventually_ok("a lock comes with a proof", WITHIN, || {
            block_on(async {
                client.reclaims(None).await?;
                ensure!(!client.lock(SHARED).await?.proof.is_empty());
                Ok(())
            })
        })?;
        restart(&mut site)?;
        file.write_all_at(b"still locked", 0).and_then(|()| file.sync_all())?;
        let listed = site.nodes.json(1, &["volume", "locks", VOLUME])?;
        ensure!(listed["locks"][0]["pid"] == std::process::id(), "{listed}");
        Ok(())
    });
}

#[test] // PROTOCOL 16
fn merged_split_and_downgraded_locks_are_proven_after_a_failover_and_a_restart_of_all_servers() {
    case(MOUNT, |case| {
        let mut safe = Copies::start(case, 1, 3)?;
        require_proofs(&safe.nodes, copies::VOLUME)?;
        safe.wait_whole(1)?;
        let primary = safe.primary(0, 1)?.0;
        let other = primary % 3 + 1;
        let mount = safe.mount(other, "m")?;
        let file = File::create_new(mount.path().join("file"))?;
        let steps =
            [(Kind::Exclusive, (0, 10)), (Kind::Exclusive, (10, 20)), (Kind::None, (12, 2)), (Kind::Shared, (25, 0))];
        steps.into_iter().try_for_each(|(kind, range)| locks::set(&file, kind, range))?;
        let check = |nodes: &Nodes| {
            file.write_all_at(b"still locked", 0).and_then(|()| file.sync_all())?;
            eventually_ok("three locks are listed", WITHIN, || {
                let listed = nodes.json(other, &["volume", "locks", copies::VOLUME])?;
                ensure!(listed["locks"].as_array().map(Vec::len) == Some(3), "{listed}");
                Ok(())
            })
        };
        safe.nodes.kill(primary)?;
        file.write_all_at(b"after the failover", 0).and_then(|()| file.sync_all())?;
        safe.nodes.start(primary)?;
        check(&safe.nodes)?;
        (1..=3).try_for_each(|node| safe.nodes.kill(node))?;
        (1..=3).try_for_each(|node| safe.nodes.launch(node))?;
        check(&safe.nodes)
    });
}
