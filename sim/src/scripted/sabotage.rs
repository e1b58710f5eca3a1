//! Each of these scripts breaks a rule of the namespace protocol, and the oracle must notice.

use super::support::*;
use crate::cluster::lock;
use crate::intercept::Tamper;

pub fn assert_noticed(sets: usize, symptom: &str, tamper: Tamper, script: impl Fn(&Stage)) {
    play(volume(sets, 1), &script);
    let findings = play_unchecked(volume(sets, 1), |stage| {
        *lock(&stage.cluster.rules.tamper) = Some(tamper);
        script(stage);
        stage.findings()
    });
    assert!(findings.iter().any(|finding| finding.contains(symptom)), "{findings:#?}");
}

/// Renames a new file from set 0 to set 1, and returns its name.
fn rename_across(stage: &Stage) -> Entry<'static> {
    let [a, b] = stage.names(ROOT, [0, 1]);
    _ = [create(a), rename(a, b)].map(|fop| stage.run(fop));
    b
}

#[test] // PROTOCOL 5
fn a_finish_that_never_arrives_is_noticed() {
    let tamper: Tamper = |call| matches!(call, PeerCall::Finish { .. }).then_some(PeerReply::DoneIn { life: 0 });
    assert_noticed(2, "does not come to rest", tamper, |stage| _ = rename_across(stage));
}

#[test] // PROTOCOL 6
fn a_home_that_confirms_every_claim_is_noticed() {
    let tamper: Tamper = |call| {
        let PeerCall::Confirm { gfid, .. } = *call else { return None };
        *call = PeerCall::GetAttr { gfid };
        None
    };
    assert_noticed(2, "is not listed", tamper, |stage| {
        let [a, b] = stage.names(ROOT, [0, 1]);
        stage.lose(peer!(DropClaim { .. }));
        _ = [link(stage.create(a), b), unlink(b)].map(|fop| stage.run(fop));
    });
}

#[test] // PROTOCOL 5, 8
fn a_commit_that_a_restart_loses_is_noticed() {
    let findings = play_unchecked(volume(2, 1), |stage| {
        rename_across(stage);
        // Otherwise the restart would redo the rename.
        stage.create(stage.name(ROOT, 0));
        for step in stage.log(0).into_iter().flat_map(|effect| effect.steps) {
            if let Step::Commit { tx, .. } = step {
                stage.plant(0, Step::Forget { tx });
            }
        }
        stage.findings()
    });
    assert!(findings.iter().any(|finding| finding.contains("(N3)")), "{findings:#?}");
}

#[test] // PROTOCOL 5
fn an_abort_that_is_taken_for_a_commit_is_noticed() {
    let tamper: Tamper = |call| {
        let PeerCall::Finish { is_committed, .. } = call else {
            // Otherwise the participant would learn the truth, and undo its part.
            return matches!(call, PeerCall::Ask { .. }).then_some(PeerReply::Done);
        };
        *is_committed = true;
        None
    };
    assert_noticed(2, "does not come to rest", tamper, |stage| {
        let [a, b] = stage.names(ROOT, [0, 1]);
        let [_, target] = [a, b].map(|entry| stage.mkdir(entry));
        stage.create(stage.name(target, 0));
        assert_eq!(stage.call(rename(a, b)).err(), Some(Errno::ENOTEMPTY));
    });
}

#[test] // PROTOCOL 9
fn a_set_that_ignores_an_rmdir_is_noticed() {
    let tamper: Tamper = |call| {
        matches!(call, PeerCall::Prepare { items, .. } if matches!(items[..], [Item::Close { .. }]))
            .then_some(PeerReply::Prepared { olds: Vec::new(), is_held: false })
    };
    assert_noticed(2, "has no name", tamper, |stage| {
        let entry = stage.name(ROOT, 0);
        stage.create(stage.name(stage.mkdir(entry), 1));
        stage.start(rmdir(entry));
    });
}

#[test] // N4; PROTOCOL 25
fn a_rename_lock_that_excludes_nobody_is_noticed() {
    let tamper: Tamper = |call| matches!(call, PeerCall::LockRenames { .. }).then_some(PeerReply::Done);
    assert_noticed(3, "has no name", tamper, |stage| _ = super::directories::opposite_renames(stage));
}
