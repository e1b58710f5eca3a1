//! Operations on names and attributes. One that concerns a single set is one effect; the others are two-phase commits.
//!
//! | module | job |
//! |---|---|
//! | `lookup` | resolves a name to its object |
//! | `file_handles` | resolves an inode number to its object |
//! | `make`, `link`, `remove`, `rename` | the operations that change names |
//! | `unnamed` | files that are created without a name |
//! | `attrs` | attributes and extended attributes |
//! | `listing` | directory listings |
//! | `transaction` | the two-phase commit between sets |
//! | `directories`, `inheritance` | the copies of a directory on other sets |
//! | `permissions`, `acl_rights` | permission checks for clients whose root is squashed |

pub mod acl_rights;
pub mod attrs;
pub mod directories;
pub mod file_handles;
pub mod inheritance;
pub mod link;
pub mod listing;
pub mod lookup;
pub mod make;
pub mod permissions;
pub mod prefetch;
pub mod remove;
pub mod rename;
pub mod transaction;
pub mod unnamed;
