//! Volumes that grow, shrink and change their replica count.

mod many_bricks;
