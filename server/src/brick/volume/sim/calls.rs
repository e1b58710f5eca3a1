//! A client's call at the node that it reaches.

use super::cluster::Call;
use crate::brick::records::effect::Outcome;
use crate::brick::set::effects::Write;
use crate::brick::set::{Asker, Stop};
use crate::brick::volume::namespace::inheritance;
use crate::brick::volume::namespace::listing;
use crate::brick::volume::pipeline::admission::{Standing, check_session};
use crate::brick::volume::pipeline::{Request, run_names};
use crate::brick::volume::rebalance::locate;
use crate::brick::volume::rebalance::locate::Address;
use crate::brick::volume::{Ask, Ran, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, FopReply, ObjectRef};
use brickfs_common::fop::{CallHeader, Fop};

/// Admission as the session has it, then the operation.
pub async fn serve_client(volume: &Volume, header: &CallHeader, call: Call) -> Ran {
    let (address, request) = (Address::of(call.client, header, &call.fop), call.request);
    let object = call.fop.objects()[0];
    match run(volume, header, call).await {
        Err(Stop::Failed(errno)) if locate::needs_explaining(volume, object, &FopReply::failed(request, errno)) => {
            Ok(locate::explain(volume, address, FopReply::failed(request, errno)).await)
        }
        ran => ran,
    }
}

/// A synchronous write. The real one needs file descriptors; this one logs the same effect.
fn write(volume: &Volume, object: ObjectRef, offset: u64, data: &[u8]) -> Result<FopReply, Stop> {
    let mut state = volume.lock();
    let now = state.now();
    let engine = state.set(object.home)?;
    let write = Write { gfid: object.gfid, offset, data: &data.to_vec().into(), is_append: false };
    engine.commit_write(None, now, write, Outcome::default())?;
    Ok(engine.store.flusher()().map(|()| FopReply::done(0))?)
}

fn read(volume: &Volume, object: ObjectRef) -> Result<FopReply, Stop> {
    let mut state = volume.lock();
    let store = &mut state.set(object.home)?.store;
    let (size, reader) = (store.attr(&object.gfid)?.size, store.reader(&object.gfid)?);
    let (mut data, mut at) = (vec![0; size as usize], 0);
    while at < size {
        let piece = reader(at, size)?;
        piece.extents.iter().for_each(|(offset, part)| data[*offset as usize..][..part.len()].copy_from_slice(part));
        at = piece.end;
    }
    Ok(FopReply { result: Ok(Answer::Data(data.into())), ..FopReply::done(0) })
}

async fn run(volume: &Volume, header: &CallHeader, call: Call) -> Ran {
    volume.lock().clients.client(call.client).session = 1; // it has greeted
    let request = Request::new(volume.clone(), call.client, 1, header, call.fop.clone());
    let standing = check_session(&mut volume.lock(), &request);
    match standing {
        Standing::New => {}
        Standing::Refused(stop) => return Err(stop),
        Standing::Repeated(result) => {
            return inheritance::answer_again(volume, &call.fop, header.request, &result).await;
        }
        Standing::SessionOver | Standing::Running(_) => return Err(Errno::EIO.into()),
    }
    let asker = Asker { client: call.client, request: call.request };
    let ask = Ask { asker, set: call.set, uid: 0, gid: 0 };
    match call.fop {
        Fop::ReadDir { directory, after, limit, plus } => {
            listing::read_dir(volume, call.request, call.set, directory, after, (limit, plus)).await
        }
        Fop::Write { object, offset, data, .. } => Ok(write(volume, object, offset, &data)?),
        Fop::Read { object, .. } => Ok(read(volume, object)?),
        fop => run_names(volume, ask, fop).await,
    }
}
