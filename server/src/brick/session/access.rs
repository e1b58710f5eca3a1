//! What a client from elsewhere may do with a volume: pure, a call in, the call as it is to run or its refusal out, and
//! the way back for its reply. Mounts of this machine and of other nodes have none of this.
//!
//! A client that has a directory as its root is held in it by the names of objects. It is told gfids that are
//! enciphered with the key of its grant, and what it sends is deciphered: it can name what it was shown, which begins
//! with its root, and nothing else. A gfid that it knows from elsewhere, the volume's own root included, deciphers to one
//! that no object has. So each call is checked, without a walk up a tree that has no way up from a file.

use crate::security::grants::Grant;
use aes::Aes128;
use aes::cipher::{BlockCipherDecrypt as _, BlockCipherEncrypt as _, KeyInit as _};
use brickfs_common::cluster::fleet_rights::FleetRights;
use brickfs_common::errno::Errno;
use brickfs_common::fop::VolumeNews;
use brickfs_common::fop::{CallHeader, Fop, FopReply, Hello, ObjectRef};
use brickfs_common::ids::{ClientId, Gfid, GrantKey, NodeId};
use brickfs_common::leases::{LeaseKey, LeaseRequest};
use brickfs_common::mirror::FEATURE_MIRROR;
use brickfs_common::stripes::{piece_of, with_piece};
use brickfs_common::writeback::{Status, Tag};
use brickfs_volume::namespace::permissions::NOBODY;
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// What a session's client may do.
pub struct Access {
    grant: Arc<Grant>,
    cipher: Option<GfidCipher>,
}

impl Access {
    /// By a grant.
    pub fn new(grant: Arc<Grant>) -> Access {
        let cipher = grant.client.key.map(GfidCipher::new);
        Access { grant, cipher }
    }

    /// The session is with a striped volume. This has to be said before any gfid is translated.
    pub fn note_striped(&self) {
        self.cipher.iter().for_each(|cipher| cipher.keeps_piece.store(true, Ordering::Relaxed));
    }

    /// The grant.
    pub fn grant(&self) -> &Grant {
        &self.grant
    }

    /// Whether the client names objects otherwise than the bricks: it cannot know which set has a name.
    pub fn is_enciphered(&self) -> bool {
        self.cipher.is_some()
    }

    /// Whether the client may find objects by inode number. That bypasses the directories above an object, which confine
    /// a client with a subdirectory or a squashed root.
    pub fn allows_file_handles(&self) -> bool {
        !self.is_enciphered() && !self.grant.client.squash_root
    }

    /// A greeting's mount and what it announces, as the bricks name them. One is refused that asks for another volume.
    pub fn admit_hello(&self, hello: &mut Hello) -> Result<(), String> {
        let Grant { name, client } = &*self.grant;
        if client.is_scraper {
            return Err(format!("client '{name}' can only read metrics"));
        }
        if client.is_admin {
            return Err(format!("client '{name}' is an administrator and cannot mount"));
        }
        if let Some(volume) = client.volume
            && *hello.volume_id.get_or_insert(volume) != volume
        {
            return Err(format!("client '{name}' may not use this volume"));
        }
        if !FleetRights::of(client.id).manage {
            hello.features &= !FEATURE_MIRROR;
        }
        hello.client = compute_mount_id(client.id, hello.client);
        self.admit_status(&mut hello.writeback);
        if let Some(cipher) = &self.cipher {
            for (object, _) in &mut hello.open_objects {
                object.gfid = cipher.decipher(object.gfid);
            }
            for owned in &mut hello.locks {
                owned.gfid = cipher.decipher(owned.gfid);
            }
        }
        Ok(())
    }

    /// A call as it is to run, and whether it is to be judged: calls of a client whose root is nobody are.
    pub fn admit(&self, header: &mut CallHeader, fop: &mut Fop) -> Result<bool, Errno> {
        if self.grant.client.read_only && (fop.is_mutation() || matches!(fop, Fop::Open { writes: true, .. })) {
            return Err(Errno::EROFS);
        }
        self.admit_status(&mut header.writeback);
        if let Some(queued) = &mut header.queued {
            if self.grant.client.squash_root || self.is_enciphered() && matches!(fop, Fop::Make { .. }) {
                return Err(Errno::EPERM);
            }
            self.cipher.iter().for_each(|cipher| queued.gfid = cipher.decipher(queued.gfid));
        }
        if self.grant.client.squash_root {
            // To chown(2) the highest number means "as it is", and what is new is root's.
            let squashed = |id| if matches!(id, 0 | u32::MAX) { NOBODY } else { id };
            (header.uid, header.gid) = (squashed(header.uid), squashed(header.gid));
            kill_privileges(fop);
            if let Fop::LookupOpen { wants_content, .. }
            | Fop::Open { wants_content, writes: true, .. }
            | Fop::Open { wants_content, truncate: true, .. } = fop
            {
                // These are not judged by the right to read.
                *wants_content = false;
            }
        }
        if let Some(cipher) = &self.cipher {
            for object in fop.objects_mut().into_iter().flatten() {
                object.gfid = cipher.decipher(object.gfid);
            }
        }
        Ok(self.grant.client.squash_root)
    }

    /// A client gets no permit if the server has to check its changes. One that is confined to a directory cannot choose
    /// gfids, so it may queue only removals.
    fn admit_status(&self, status: &mut Option<Box<Status>>) {
        if self.grant.client.read_only || self.grant.client.squash_root {
            *status = None;
        }
        if let (Some(status), Some(cipher)) = (status.as_mut(), &self.cipher) {
            status.exclusive.iter_mut().for_each(|gfid| *gfid = cipher.decipher(*gfid));
            status.tag = status.tag.map(Tag::without_directories);
        }
    }

    /// A lease request as the bricks name its files. A client whose permissions the server checks gets no leases, because
    /// its cache would answer one user with what another was allowed to read.
    pub fn admit_leases(&self, mut request: LeaseRequest) -> Option<LeaseRequest> {
        if let (Some(cipher), Some(report)) = (&self.cipher, &mut request.report) {
            report.opened.iter_mut().for_each(|(gfid, _)| *gfid = cipher.decipher(*gfid));
        }
        (!self.grant.client.squash_root).then_some(request)
    }

    /// Names the keys of leases as this client knows them.
    pub fn show_keys(&self, keys: &mut [LeaseKey]) {
        if let Some(cipher) = &self.cipher {
            keys.iter_mut().map(LeaseKey::gfid_mut).for_each(|gfid| *gfid = cipher.encipher(*gfid));
        }
    }

    /// A reply as it is told.
    pub fn show(&self, reply: &mut FopReply) {
        if let Some(cipher) = &self.cipher {
            for gfid in reply.gfids_mut() {
                *gfid = cipher.encipher(*gfid);
            }
        }
    }

    /// Names the objects in the volume's news as this client knows them.
    pub fn show_news(&self, news: &mut VolumeNews) {
        news.arrivals.iter_mut().for_each(|object| *object = self.show_object(*object));
    }

    /// An object as it is told.
    pub fn show_object(&self, object: ObjectRef) -> ObjectRef {
        let gfid = self.cipher.as_ref().map_or(object.gfid, |cipher| cipher.encipher(object.gfid));
        ObjectRef { gfid, ..object }
    }
}

/// The id by which nodes know a client's mount: whatever the client says, it is that of nobody else's, also where a node
/// has forgotten whose a mount is, or never knew. Bricks keep it, so it is a fixed format (`docs/internals/formats.md`).
fn compute_mount_id(client: NodeId, said: ClientId) -> ClientId {
    let hash = Sha256::digest([&b"brickfs mount"[..], &client.0[..], &said.0[..]].concat());
    let mut id = [0_u8; 16];
    id.copy_from_slice(&hash[..16]);
    ClientId(id)
}

/// A client's kernel leaves setuid and setgid where root writes; its root is none here.
fn kill_privileges(fop: &mut Fop) {
    match fop {
        Fop::Write { flags, .. } => flags.kill_priv = true,
        Fop::SetAttr { set, .. } if set.size.is_some() => set.kill_suidgid = true,
        _ => {}
    }
}

/// Gfids as one block of AES each: a permutation that nobody can compute without the key.
struct GfidCipher {
    aes: Aes128,
    /// In a striped volume the number of a piece stays readable, so that the client can name the parts of a file.
    keeps_piece: AtomicBool,
}

impl GfidCipher {
    fn new(key: GrantKey) -> GfidCipher {
        GfidCipher { aes: Aes128::new(&key.0.into()), keeps_piece: AtomicBool::new(false) }
    }

    fn encipher(&self, gfid: Gfid) -> Gfid {
        self.permute(gfid, |block| self.aes.encrypt_block(block))
    }

    fn decipher(&self, gfid: Gfid) -> Gfid {
        self.permute(gfid, |block| self.aes.decrypt_block(block))
    }

    /// Cycle walking restricts the permutation to the gfids of heads: it is repeated until one comes out, 64 times on
    /// average. That always ends, since the cycle leads back to the head that it began with.
    fn permute(&self, gfid: Gfid, step: impl Fn(&mut aes::Block)) -> Gfid {
        let keeps_piece = self.keeps_piece.load(Ordering::Relaxed);
        let mut block = if keeps_piece { with_piece(gfid, 0) } else { gfid }.0.into();
        loop {
            step(&mut block);
            match Gfid(block.into()) {
                next if !keeps_piece => return next,
                next if piece_of(next) == 0 => return with_piece(next, piece_of(gfid)),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
#[path = "access_tests.rs"]
mod tests;
