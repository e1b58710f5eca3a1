//! Test data that is built by copying. This crate is not optimised, so a loop over single bytes is slow.

/// `length` bytes that repeat `period`, starting at its index `phase`, which wraps around.
pub fn repeated(period: &[u8], phase: usize, length: usize) -> Vec<u8> {
    let (head, tail) = period.split_at(phase % period.len());
    let mut bytes = [tail, head].concat().repeat(length.div_ceil(period.len()));
    bytes.truncate(length);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_repeats_from_its_phase() {
        assert_eq!(repeated(b"abc", 4, 7), b"bcabcab");
        assert_eq!(repeated(b"abc", 0, 0), b"");
    }
}
