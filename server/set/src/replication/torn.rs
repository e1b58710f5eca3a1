//! That a brick whose host lost power is being healed while it is in sync, and has keys of different times: `.brickfs/torn`,
//! from before the first of them is changed until the brick has been flushed with what it was healed of. Who else is in sync
//! leads instead (PROTOCOL 19).

use brickfs_store::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

const FILE: &str = "torn";

/// See the file's head.
#[derive(Debug)]
pub struct Torn {
    path: PathBuf,
    is_torn: bool,
}

impl Torn {
    /// What the brick says of itself.
    pub fn open(dot_dir: &Path) -> io::Result<Torn> {
        let path = dot_dir.join(FILE);
        let is_torn = fs::exists(&path)?;
        Ok(Torn { path, is_torn })
    }

    /// Whether it is.
    pub fn is_torn(&self) -> bool {
        self.is_torn
    }

    /// It will be. On the disk when this returns.
    pub fn begin(&mut self) -> io::Result<()> {
        if !self.is_torn {
            File::create(&self.path)?.sync_all()?;
            let dir = self.path.parent().unwrap_or(Path::new("/"));
            File::open(dir)?.sync_all()?;
            self.is_torn = true;
        }
        Ok(())
    }

    /// What it was healed of is on its disk. The removal is synced, because a marker that came back after a power loss
    /// would keep an intact brick from leading.
    pub fn end(&mut self) {
        if self.is_torn {
            let dir = self.path.parent().unwrap_or(Path::new("/"));
            match fs::remove_file(&self.path).and_then(|()| File::open(dir)?.sync_all()) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    tracing::warn!(path = %self.path.display(), "the brick is treated as partly healed: {error}");
                }
                _ => self.is_torn = false,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test] // PROTOCOL 19
    fn it_is_torn_until_it_is_flushed() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Torn::open(dir.path()).unwrap();
        assert!(!open().is_torn());
        open().begin().unwrap();
        let mut torn = open();
        assert!(torn.is_torn() && torn.begin().is_ok());
        torn.end();
        assert!(!torn.is_torn() && !open().is_torn());
        assert!(Torn::open(&dir.path().join("gone")).unwrap().begin().is_err());
    }
}
