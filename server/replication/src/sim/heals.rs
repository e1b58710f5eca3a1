//! A simulated node's part in offers and full heals. The content of a range stands for its digest.

use super::load::{Load, Out};
use super::node::Node;
use crate::catch_up::PIECE_BYTES;
use crate::full_heal::{Cursor, Limits, Page, PageRequest};
use crate::key::Key;
use crate::message::{Action, Did, Message, Offer, Stream, ToMember, ToPrimary};
use crate::position::Position;

impl Node {
    pub(super) fn perform_for_heal(&mut self, now_ms: u64, action: Action) {
        let Some(member) = &mut self.member else { return };
        let read = |key: &Key| self.loads.put(Load::Content(self.disk.files.state.read(key)));
        match action {
            Action::Heal { to, stream, position, mut key } => {
                if let Key::Data { start: 0, end, .. } = &mut key
                    && position.seq.is_multiple_of(4)
                {
                    *end = (PIECE_BYTES / 2).min(*end);
                }
                let (content, offers) = (read(&key), member.offers_first((stream, to), position, false));
                member.heal_sent(now_ms, (stream, to), position, Some(&key));
                let message = match offers {
                    true => ToMember::Offer { position, offer: Offer::Data(key, content) },
                    false => ToMember::Heal { position, key, content },
                };
                self.out.push(Out::Peer(to, Message::ToMember(stream, message)));
            }
            Action::OfferNames { to, stream, position, keys } => {
                // Every third name is healed in two steps, like that of a directory.
                let state = |(key, number): (&Key, u64)| (key.clone(), (number % 3 > 0).then(|| read(key)));
                let offer = Offer::Names(keys.iter().zip(position.seq..).map(state).collect());
                member.heal_sent(now_ms, (stream, to), position, None);
                self.out.push(Out::Peer(to, Message::ToMember(stream, ToMember::Offer { position, offer })));
            }
            Action::Match { stream, from, position, offer } => {
                let answer = self.match_offer(position, offer);
                self.out.push(Out::Peer(from, Message::ToPrimary(stream, answer)));
            }
            Action::ListPage { stream, peer, side, request } => {
                let page = self.list_page(stream, request);
                self.member.as_mut().unwrap().page_listed(now_ms, (stream, peer), side, page);
            }
            Action::SaveCheckpoint(checkpoint) => {
                member.checkpoint_saved(self.disk.files.checkpoint.insert(checkpoint).position)
            }
            other => unreachable!("{other:?} is done by the caller"),
        }
    }

    fn match_offer(&mut self, position: Position, offer: Offer) -> ToPrimary {
        let (files, mut logged, mut equal, mut other) = (&mut self.disk.files, Vec::new(), Vec::new(), Vec::new());
        let offered = match offer {
            Offer::Data(key, content) => vec![(key, Some(content))],
            Offer::Names(names) => names,
        };
        for (key, content) in offered {
            logged.push(key.clone());
            match (&key, content.map(|content| self.loads.get(&content)).as_deref()) {
                (Key::Entry { .. }, Some(Load::Content(content))) => {
                    files.state.take_over(&key, content);
                    equal.push(key);
                }
                (Key::Entry { .. }, _) => files.state.take_out(&key),
                (_, Some(Load::Content(content))) if files.state.read(&key) == *content => equal.push(key),
                _ => other.push(key),
            }
        }
        if let Some(member) = self.member.as_mut().filter(|member| !member.journal().has(position)) {
            member.note_matched(position, &logged);
            files.log.insert(position, (logged, Did::Healed));
        }
        ToPrimary::Matched { position, equal, other }
    }

    /// The first page reads all objects or all names, so the later ones are as outdated as they may be.
    fn list_page(&mut self, stream: Stream, request: PageRequest) -> Page {
        let is_first = !self.listings.keys().any(|(listed, ..)| *listed == stream);
        self.resumed_count += usize::from(is_first && request.from != Cursor::START);
        let is_of_names = request.from >= Cursor::NAMES;
        let all = self.listings.entry((stream, request.round, is_of_names));
        let all = all.or_insert_with(|| self.disk.files.state.keys().iter().map(Cursor::of).collect());
        let end = if is_of_names { Cursor::End } else { Cursor::NAMES };
        let mut rest = all.range(&request.from..&end).cloned();
        let found = rest.by_ref().take(Limits::SMALL.page).collect();
        Page { found, next: rest.next().unwrap_or(end), request }
    }
}
