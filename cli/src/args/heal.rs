//! `brickctl volume heal`

use clap::ValueEnum;

/// What `volume heal` does.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum HealWhat {
    /// Show each brick's heal backlog
    #[default]
    Info,
    /// Compare all replicas and repair differences by checksums, then by majority, or else from each set's primary
    Full,
    /// Compare names, attributes and data on all replicas; exit with 3 unless they are identical
    Check,
}
