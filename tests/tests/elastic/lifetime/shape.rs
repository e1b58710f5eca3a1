//! The two kinds of volume whose life can be tested.

use anyhow::bail;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    Replicated,
    /// 4+2, with two bricks of each group on every node.
    Dispersed,
}

impl Shape {
    pub fn named(name: &str) -> anyhow::Result<Shape> {
        match name {
            "replicated" => Ok(Shape::Replicated),
            "dispersed" => Ok(Shape::Dispersed),
            _ => bail!("'{name}' is no kind of volume: choose replicated or dispersed"),
        }
    }

    pub fn is_coded(self) -> bool {
        self == Shape::Dispersed
    }

    pub fn replicas(self) -> usize {
        if self.is_coded() { 3 } else { 2 }
    }

    /// How many sets are added and removed together.
    pub fn sets_per_group(self) -> usize {
        if self.is_coded() { 2 } else { 1 }
    }

    /// The limit of each quota. Only large files are coded, so a dispersed volume holds more data.
    pub fn quota_mib(self) -> u64 {
        if self.is_coded() { 160 } else { 16 }
    }
}
