//! A session as one shard sees it: how its calls enter the volume. All of this runs on the shard's worker.

use crate::brick::activity::Activity;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CallHeader, FEATURE_STAND_IN, Fop, Hello};
use brickfs_common::ids::ClientId;
use brickfs_common::leases::LeaseRequest;
use brickfs_common::open_files;
use brickfs_set::Stop;
use brickfs_set::leases::Recalls;
use brickfs_volume::Volume;
use brickfs_volume::namespace::{lookup, permissions};
use brickfs_volume::pipeline;
use brickfs_volume::replication::leaseless_reads;
use brickfs_volume::request::{Outcome, Request};
use brickfs_volume::sessions::leases::{self, Applicant};
use brickfs_volume::sessions::lock_table::LockOwner;
use std::sync::Arc;

/// See the module.
pub struct Caller {
    volume: Volume,
    client: ClientId,
    session: u64,
    activity: Arc<Activity>,
    /// See `FEATURE_STAND_IN`.
    takes_stand_in: bool,
}

impl Caller {
    /// The session that a handshake has begun.
    pub fn new(volume: &Volume, activity: &Arc<Activity>, hello: &Hello) -> Caller {
        let (volume, activity) = (volume.clone(), activity.clone());
        let takes_stand_in = hello.features & FEATURE_STAND_IN != 0;
        Caller { volume, client: hello.client, session: hello.session, activity, takes_stand_in }
    }

    /// The handle with which an operation runs.
    fn volume_for(&self, fop: &Fop) -> Volume {
        let needs_no_lease = self.takes_stand_in && leaseless_reads::stands_in(&self.volume) && fop.only_reads();
        if needs_no_lease { self.volume.without_lease() } else { self.volume.clone() }
    }

    fn request(&self, header: &CallHeader, fop: Fop) -> Request {
        Request::new(self.volume_for(&fop), self.client, self.session, header, fop)
    }

    /// Runs one call.
    pub fn call(&self, header: &CallHeader, fop: Fop) -> Outcome {
        if matches!(fop, Fop::Renew) {
            self.volume.lock().clients.note_renewal(self.client, self.session, header);
        }
        if let Some(status) = &header.writeback {
            self.activity.note_failures(self.client, &status.failures);
        }
        let measurement = self.activity.begin(self.client, header, &fop);
        let outcome = pipeline::call(self.request(header, fop));
        let Some(measurement) = measurement else { return outcome };
        outcome.map(move |reply| {
            measurement.end(&reply);
            reply
        })
    }

    /// See `leases::subscribe`.
    pub(super) fn subscribe(&self) -> Option<Recalls> {
        if self.takes_stand_in { None } else { leases::subscribe(&self.volume, self.client, self.session) }
    }

    /// See `leases::apply`. A remote client's report of open files counts only within its limit.
    pub(super) fn apply(
        &self,
        header: &CallHeader,
        fop: &Fop,
        mut request: LeaseRequest,
        is_remote: bool,
    ) -> Option<Applicant> {
        if let Some(report) = request.report.as_mut().filter(|_| is_remote) {
            report.opened.truncate(open_files::SERVER_MAX.saturating_sub(self.open_count()));
        }
        leases::apply(&self.volume, (self.client, self.session), header, fop, request)
    }

    fn open_count(&self) -> usize {
        self.volume.lock().clients.by_id.get(&self.client).map_or(0, |client| client.opens.len())
    }

    /// Refuses one call, unless it ran before. It renews the lease all the same.
    pub(super) fn refuse(&self, header: &CallHeader, fop: Fop, refusal: Stop) -> Outcome {
        pipeline::refuse(self.request(header, fop), refusal)
    }

    /// Runs one call if its user has the permission. That may have to be asked of other sets.
    pub(super) async fn call_judged(&self, header: &CallHeader, fop: Fop) -> Outcome {
        // A mount corrects the locks of an owner after an interrupted request, on behalf of no user.
        if let Fop::Lock { object, owner: number, range, kind: Some(kind), .. } = fop {
            let owner = LockOwner { client: self.client, number };
            if self.volume.lock().locks.with(|table| table.holds(&object.gfid, owner, range, kind)) {
                return self.call(header, fop);
            }
        }
        match permissions::judge(&self.volume_for(&fop), header.uid, &fop).await {
            Ok(()) => self.call(header, fop),
            Err(errno) => self.refuse(header, fop, errno),
        }
    }

    /// The refusal for a remote client's call that opens one object too many.
    pub(super) fn check_opens(&self, fop: &Fop) -> Option<Stop> {
        (fop.opens() && self.open_count() >= open_files::SERVER_MAX).then_some(Stop::Failed(Errno::ENFILE))
    }

    /// For a client that cannot compute the set of a new name: corrects the header if this shard has that set, and
    /// otherwise returns the redirect.
    pub(super) fn place(&self, header: &mut CallHeader, fop: &Fop) -> Option<Stop> {
        let (parent, name) = fop.made_name()?;
        lookup::place(&self.volume, header, parent, name).map(Stop::Redirect)
    }
}
