//! A session handshake whose open files do not fit into one message.
//!
//! Pages of open files come first, and the `Hello` with all else comes last. The server acts only on the whole, so a broken
//! stream changes nothing. A page names no client. An older server therefore refuses it, instead of taking it for the
//! complete list and closing the other files.

use crate::v1::{Call, Hello, OpenObject};
use brickfs_common::fop::GREETING_MAX_BYTES;
use brickfs_common::ids::Gfid;
use brickfs_common::open_files::HANDSHAKE_MAX;
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

/// Most open objects in a message. Every release accepts this many.
const PAGE_OBJECTS: usize = 65_536;

/// The messages of a handshake. One that an older server can read stays as it is.
pub fn split(mut last: Call) -> Vec<Call> {
    let count = last.hello.as_ref().map_or(0, |hello| hello.open_objects.len());
    if count <= PAGE_OBJECTS && last.encoded_len() <= GREETING_MAX_BYTES {
        return vec![last];
    }
    let objects = last.hello.as_mut().map(|hello| std::mem::take(&mut hello.open_objects));
    let (mut objects, mut messages) = (objects.unwrap_or_default().into_iter(), Vec::new());
    for _ in 0..count.div_ceil(PAGE_OBJECTS) {
        let open_objects = objects.by_ref().take(PAGE_OBJECTS).collect();
        let page = Hello { open_objects, is_page: true, ..Hello::default() };
        messages.push(Call { hello: Some(page), ..Call::default() });
    }
    messages.push(last);
    messages
}

/// The open files of the pages that have arrived.
#[derive(Default)]
pub struct Pages(Vec<OpenObject>);

impl Pages {
    /// Takes the next message of a stream. Returns the first that is not a page, with the files of all pages.
    pub fn add(&mut self, mut call: Call) -> Result<Option<Call>, Status> {
        let Some(page) = call.hello.take_if(|hello| hello.is_page) else {
            if let Some(hello) = &mut call.hello {
                self.0.append(&mut hello.open_objects);
                hello.open_objects = std::mem::take(&mut self.0);
            }
            return Ok(Some(call));
        };
        let malformed =
            || Status::invalid_argument("a page of the handshake is malformed, or there are too many open files");
        if page.open_objects.is_empty() || self.0.len() + page.open_objects.len() > HANDSHAKE_MAX {
            return Err(malformed());
        }
        for OpenObject { gfid, home, count } in page.open_objects {
            // Without a copy, one gfid would keep its whole message in memory, however that was padded.
            let gfid = Bytes::copy_from_slice(&Gfid::from_slice(&gfid).ok_or_else(malformed)?.0);
            self.0.push(OpenObject { gfid, home, count });
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::fops::ClientMessage;
    use crate::v1::Lock;

    fn handshake(files: usize, locks: usize) -> Call {
        let gfid = |number: usize| Bytes::copy_from_slice(&(number as u128).to_be_bytes());
        let open_objects =
            (0..files).map(|number| OpenObject { gfid: gfid(number), home: 200, count: u32::MAX }).collect();
        let locks = vec![Lock { gfid: gfid(0), proof: vec![0_u8; 80].into(), ..Lock::default() }; locks];
        Call { hello: Some(Hello { client: gfid(1), open_objects, locks, ..Hello::default() }), ..Call::default() }
    }

    #[test]
    fn only_a_large_handshake_has_pages_and_none_passes_for_the_whole() {
        for (files, locks, count) in
            [(0, 0, 1), (24_000, 12_000, 1), (PAGE_OBJECTS, 12_000, 2), (PAGE_OBJECTS + 1, 0, 3)]
        {
            let (whole, mut pages) = (handshake(files, locks), Pages::default());
            let mut messages = split(whole.clone());
            assert_eq!(messages.len(), count);
            assert!(messages.iter().all(|message| message.encoded_len() <= GREETING_MAX_BYTES));
            let last = messages.pop().unwrap();
            for page in messages {
                assert!(ClientMessage::try_from(page.clone()).is_err());
                assert!(pages.add(page).unwrap().is_none());
            }
            assert!(pages.add(last).unwrap() == Some(whole));
        }
    }

    #[test]
    fn pages_cannot_go_on_for_ever() {
        let mut pages = Pages::default();
        let empty = Call { hello: Some(Hello { is_page: true, ..Hello::default() }), ..Call::default() };
        assert!(pages.add(empty).is_err());
        assert!(split(handshake(HANDSHAKE_MAX + 1, 0)).into_iter().any(|page| pages.add(page).is_err()));
    }
}
