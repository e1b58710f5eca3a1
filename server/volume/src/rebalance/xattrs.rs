//! Moves the extended attributes that do not fit into one log record. They follow the object's image, before the
//! destination is flushed.

use super::calls::Call;
use super::{RECORD_BYTES_MAX, Site, deliver, groups, steps};
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_common::name::RESERVED_XATTR_PREFIX;
use brickfs_records::handover::{HandoverStep, Image, Xattrs};
use brickfs_set::Stop;
use serde::{Deserialize, Serialize};

/// The object that gets the attributes, with what tells a late call from a current one.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Owner {
    /// The object of a prepared handover.
    Prepared(TxId, Gfid),
    /// The root directory, during the freeze of this step.
    Root(u64),
}

fn records(xattrs: &Xattrs) -> Vec<&[(Vec<u8>, Vec<u8>)]> {
    groups(xattrs, RECORD_BYTES_MAX, |(name, value)| name.len() + value.len())
}

/// Takes the attributes that do not fit out of an image. ACLs stay in it, because they have to be set before the mode.
pub fn split_off(image: &mut Image) -> Xattrs {
    image.xattrs.sort_by_key(|(name, _)| !name.starts_with(b"system.") && !name.starts_with(RESERVED_XATTR_PREFIX));
    let fitting = records(&image.xattrs).first().map_or(0, |first| first.len());
    image.xattrs.split_off(fitting)
}

/// Sends them to a set that has the image.
pub async fn send(site: Site<'_>, to: SetId, of: Owner, xattrs: &Xattrs) -> Result<(), Stop> {
    for record in records(xattrs) {
        deliver(site.volume, to, Call::Xattrs { of, xattrs: record.to_vec() }).await?;
    }
    Ok(())
}

pub fn add(site: Site<'_>, of: Owner, xattrs: &Xattrs) -> Result<(), Stop> {
    site.with(|engine, now| {
        let gfid = match of {
            Owner::Prepared(tx, gfid) if engine.held().object_holder(&gfid) == Some(tx) => gfid,
            Owner::Root(step) if steps::is_at(engine, step) => Gfid::ROOT,
            Owner::Prepared(..) | Owner::Root(_) => return Err(Stop::UNAVAILABLE),
        };
        steps::apply(engine, now, [HandoverStep::AddXattrs { gfid, xattrs: xattrs.clone() }])
    })
}
