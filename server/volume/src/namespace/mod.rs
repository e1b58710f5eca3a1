//! Operations on names and attributes. One that concerns a single set is one effect; the others are two-phase commits.
//!
//! | module | job |
//! |---|---|
//! | `lookup` | resolves a name to its object |
//! | `file_handles` | resolves an inode number to its object |
//! | `make`, `link`, `remove`, `rename` | the operations that change names |
//! | `unnamed` | files that are created without a name |
//! | `attrs` | attributes and extended attributes |
//! | `listing`, `unreadable_names` | directory listings |
//! | `transaction` | the two-phase commit between sets |
//! | `directories`, `inheritance` | the copies of a directory on other sets |
//! | `permissions`, `acl_rights` | permission checks for clients whose root is squashed |

pub(crate) mod acl_rights;
pub(crate) mod attrs;
pub(crate) mod directories;
pub(crate) mod file_handles;
pub(crate) mod inheritance;
pub(crate) mod link;
pub(crate) mod listing;
pub mod lookup;
pub(crate) mod make;
pub mod permissions;
pub(crate) mod prefetch;
pub(crate) mod remove;
pub(crate) mod rename;
pub(crate) mod transaction;
pub(crate) mod unnamed;
pub(crate) mod unreadable_names;
