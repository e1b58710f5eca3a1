//! State of a volume that the released types have no field for. It is stored as JSON among the volume's options, under keys
//! that operators can neither see nor change. Only commands of cluster version 8 or later may write it.

use crate::cluster::map::VolumeMap;
use serde::Serialize;
use serde::de::DeserializeOwned;

const PREFIX: &str = "internal.";

/// Whether a key of `VolumeMap::options` holds internal state.
pub fn is_internal(key: &str) -> bool {
    key.starts_with(PREFIX)
}

impl VolumeMap {
    /// The internal value of this name, or the default if there is none.
    pub fn internal<T: DeserializeOwned + Default>(&self, name: &str) -> T {
        let json = self.options.get(&format!("{PREFIX}{name}"));
        json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }

    /// Whether an internal value of this name is stored.
    pub(crate) fn has_internal(&self, name: &str) -> bool {
        self.options.keys().any(|key| key.strip_prefix(PREFIX) == Some(name))
    }

    /// Stores an internal value. The default takes no space.
    pub fn set_internal<T: Serialize + Default + PartialEq>(&mut self, name: &str, value: &T) {
        let key = format!("{PREFIX}{name}");
        match serde_json::to_string(value).ok().filter(|_| *value != T::default()) {
            Some(json) => self.options.insert(key, json),
            None => self.options.remove(&key),
        };
    }
}
