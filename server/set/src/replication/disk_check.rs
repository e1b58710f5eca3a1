//! How often the disk of a member is checked when calls fail: a check writes to the disk and waits for it while the volume
//! is locked, so calls that fail one after the other, as fast as a client can ask, must not each cause one. The price: what
//! fails in the second after a good check is taken for the fault of one object, whatever has happened to the disk since.

/// A check is believed for so long.
const BELIEVED_MS: u64 = 1_000;

/// The last check of a disk.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct DiskCheck {
    /// When it ended, and whether the disk was good.
    last: Option<(u64, bool)>,
}

impl DiskCheck {
    /// Whether the disk is good: by the last check, or by a new one where that is too old.
    pub fn is_good(&mut self, now_ms: impl Fn() -> u64, check: impl FnOnce() -> bool) -> bool {
        let at_ms = now_ms();
        if let Some((last_ms, is_good)) = self.last
            && at_ms.saturating_sub(last_ms) < BELIEVED_MS
        {
            return is_good;
        }
        let is_good = check();
        // From its end on: a disk that answers slowly is not checked without a break.
        self.last = Some((now_ms(), is_good));
        is_good
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn a_disk_is_checked_at_most_once_a_second_however_much_fails() {
        let (now_ms, checks, mut disk) = (Cell::new(5_000), Cell::new(0), DiskCheck::default());
        let mut ask = |is_good: bool| {
            let check = || {
                checks.set(checks.get() + 1);
                now_ms.set(now_ms.get() + 300);
                is_good
            };
            disk.is_good(|| now_ms.get(), check)
        };
        assert!((0..1_000).all(|_| ask(true)));
        now_ms.set(6_299);
        assert!(ask(false), "the last check ended at 5,300");
        assert_eq!(checks.get(), 1);
        now_ms.set(6_300);
        assert!(!ask(false) && !ask(true));
        assert_eq!(checks.get(), 2);
    }
}
