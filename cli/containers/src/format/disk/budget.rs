//! Decides how much data a layer may hold, so that its container gets ENOSPC before the volume does.
//!
//! A layer may grow until only a *margin* is left on the volume. A small *grace* of what it was once allowed is never
//! taken back. So the container that fills the volume stops at the margin, and its quiet neighbours go on inside it.

use super::ballast::BALLAST_BYTES;

const MIB: u64 = 1 << 20;

/// One measurement, in bytes.
#[derive(Clone, Copy)]
pub struct Sample {
    /// The size of the volume or quota.
    pub total: u64,
    /// What is free of that.
    pub room: u64,
    /// The data in the layer's file system.
    pub used: u64,
    /// What the layer will take of `room` even if it gets no more data.
    pub unstored: u64,
}

/// The limits of one run.
#[derive(Default)]
pub struct Budget {
    last_limit: Option<u64>,
}

impl Budget {
    /// The limit for `used` until the next sample.
    pub fn limit(&mut self, Sample { total, room, used, unstored }: Sample) -> u64 {
        let margin = (total / 32).clamp(16 * MIB, 1024 * MIB);
        let grace = (margin / 8).max(4 * MIB);
        let fitting = used.saturating_add(room).saturating_sub(unstored + margin);
        // A container needs a little space to boot. On a full volume, its ballast provides that.
        let promised = self.last_limit.unwrap_or(used + (room / 4).max(BALLAST_BYTES / 4));
        *self.last_limit.insert(fitting.max(promised.min(used + grace)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(budget: &mut Budget, room: u64, used: u64, unstored: u64) -> u64 {
        budget.limit(Sample { total: 200 * MIB, room: room * MIB, used: used * MIB, unstored: unstored * MIB }) / MIB
    }

    #[test]
    fn a_writer_stops_at_the_margin_and_its_neighbour_gets_one_grace() {
        let (writer, neighbour) = (&mut Budget::default(), &mut Budget::default());
        assert_eq!((limit(writer, 100, 0, 0), limit(neighbour, 100, 10, 0)), (84, 94));
        assert_eq!([limit(writer, 100, 84, 84), limit(writer, 50, 84, 34), limit(writer, 16, 84, 0)], [84; 3]);
        assert_eq!([limit(neighbour, 16, 10, 0), limit(neighbour, 12, 14, 0)], [14; 2]);
        assert_eq!(limit(neighbour, 96, 14, 0), 94);
    }

    #[test]
    fn the_grace_counts_from_the_usage_at_which_the_room_has_gone() {
        let budget = &mut Budget::default();
        assert_eq!([limit(budget, 100, 0, 0), limit(budget, 0, 30, 0)], [84, 34]);
    }

    #[test]
    fn a_start_on_a_full_volume_gets_a_part_of_the_ballast_once() {
        let budget = &mut Budget::default();
        assert_eq!([limit(budget, 0, 50, 0), limit(budget, 0, 52, 2)], [52; 2]);
    }
}
