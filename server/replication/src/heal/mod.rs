//! What `volume heal` decides: which objects of two bricks have to be looked at more closely, what differs, who is healed of
//! it, how long that still takes; and what `read-check` does. Data in, answers out; the work is done by `brickd` (`manager/heal`,
//! `brick/volume/compare`, `brick/volume/read_check`).

pub mod agreement;
pub mod estimate;
pub(crate) mod missed;
pub mod portion;
pub mod position;
pub mod read_check;
pub mod verdict;
pub mod vote;
