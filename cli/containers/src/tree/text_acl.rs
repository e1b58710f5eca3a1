//! ACLs in the text form of `tar --acls`, and their translation to the kernel's extended attributes.

use super::open_inside;
use anyhow::{Context as _, bail, ensure};
use brickfs_admin::notice;
use std::collections::HashMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};

const VERSION: u32 = 2;
const USER_OBJ: u16 = 1;
const USER: u16 = 2;
const GROUP_OBJ: u16 = 4;
const GROUP: u16 = 8;
const MASK: u16 = 16;
const OTHER: u16 = 32;
const DATABASE_BYTES_MAX: u64 = 16 << 20;

/// Translates the ACLs of one tree. Names are looked up in the tree's own user database first, and then in the host's.
pub struct Translator {
    root: PathBuf,
    known: HashMap<(&'static str, String), Option<u32>>,
}

impl Translator {
    /// For the finished tree at `root`.
    pub fn new(root: PathBuf) -> Translator {
        Translator { root, known: HashMap::new() }
    }

    /// The value of the extended attribute for an ACL of the file at `path`.
    pub fn encode(&mut self, path: &Path, text: &str) -> anyhow::Result<Vec<u8>> {
        let (mut entries, mut unknown) = (Vec::new(), Vec::new());
        let uncommented = text.lines().filter_map(|line| line.split('#').next());
        for entry in uncommented.flat_map(|line| line.split(',')).map(str::trim).filter(|entry| !entry.is_empty()) {
            // star and bsdtar append the numeric ID.
            let (kind, name, rights) = match entry.split(':').collect::<Vec<_>>()[..] {
                [kind, rights] => (kind, "", rights),
                [kind, name, rights] | [kind, _, rights, name] => (kind, name, rights),
                _ => bail!("{entry:?} is not an ACL entry"),
            };
            let (tag, id) = match (kind, name) {
                ("user" | "u", "") => (USER_OBJ, Some(u32::MAX)),
                ("group" | "g", "") => (GROUP_OBJ, Some(u32::MAX)),
                ("mask" | "m", "") => (MASK, Some(u32::MAX)),
                ("other" | "o", "") => (OTHER, Some(u32::MAX)),
                ("user" | "u", _) => (USER, self.id_of(path, "etc/passwd", name)),
                ("group" | "g", _) => (GROUP, self.id_of(path, "etc/group", name)),
                _ => bail!("{entry:?} is not an ACL entry"),
            };
            ensure!(rights.chars().all(|right| "rwx-".contains(right)), "{entry:?} is not an ACL entry");
            let rights = "rwx".chars().fold(0, |bits, right| bits << 1 | u16::from(rights.contains(right)));
            match id {
                Some(id) => entries.push((tag, id, rights)),
                None => unknown.push((name, rights)),
            }
        }
        for (name, own) in unknown {
            let would_gain =
                |(tag, _, rights): &(u16, u32, u16)| [GROUP_OBJ, GROUP, OTHER].contains(tag) && rights & !own != 0;
            ensure!(
                !entries.iter().any(would_gain),
                "it restricts {name:?}, whom neither the image nor this host knows"
            );
            notice::report(&format!("warning: the ACL entry of {path:?} for the unknown name {name:?} is left out"));
        }
        entries.sort_unstable();
        entries.first().context("it is empty")?;
        let mut value = VERSION.to_le_bytes().to_vec();
        for (tag, id, rights) in entries {
            value.extend([&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat());
        }
        Ok(value)
    }

    fn id_of(&mut self, path: &Path, database: &'static str, name: &str) -> Option<u32> {
        let look_up = |root: PathBuf| {
            let text = std::io::read_to_string(open_inside(&root, database).ok()?.take(DATABASE_BYTES_MAX)).ok()?;
            text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok())
        };
        // The root file system may be in a top-level folder.
        let roots = [self.root.clone(), self.root.join(path.iter().next().unwrap_or_default()), "/".into()];
        let find = || name.parse().ok().or_else(|| roots.into_iter().find_map(look_up));
        *self.known.entry((database, name.to_owned())).or_insert_with(find)
    }
}
