//! Sizes of batches, tables and caches that unit tests and the simulator shrink, so that a few files reach them.

/// A limit with two values. Some limits shape stored data, so only a test executable can select the small ones
/// (`sim::switch`). Without the feature `simulated`, `get` compiles to a constant.
#[derive(Clone, Copy)]
pub struct Limit<T> {
    /// The value in `brickd`.
    pub real: T,
    /// The value in unit tests and in the simulator.
    pub small: T,
}

impl<T> Limit<T> {
    /// The value for this process. It never changes.
    #[inline]
    pub fn get(self) -> T {
        #[cfg(any(test, feature = "simulated"))]
        if crate::sim::switch::is_on() {
            return self.small;
        }
        self.real
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn unit_tests_have_the_small_limits() {
        assert_eq!(super::Limit { real: 100, small: 1 }.get(), 1);
    }
}
