//! OCI image layouts and the output of `docker save`: finding an image's layers and merging them.

use super::unpack::{self, EndMarker};
use super::{compression, platform};
use crate::tree::{Kind, Progress, TreeWriter, open_inside};
use anyhow::{Context as _, bail, ensure};
use digest_io::IoWrapper;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

const JSON_BYTES_MAX: u64 = 4 << 20;
const INDEX_DEPTH_MAX: usize = 8;
const SEVERAL_IMAGES: &str = "it holds several images; save only the one to import";

/// A layer or a manifest.
pub struct Blob {
    path: String,
    sha256: Option<String>,
}

impl Blob {
    fn at(path: &str) -> Blob {
        Blob { path: path.to_owned(), sha256: path.strip_prefix("blobs/sha256/").map(str::to_owned) }
    }

    fn of(descriptor: &Value) -> anyhow::Result<Blob> {
        let digest = descriptor["digest"].as_str().context("its manifest lacks a digest")?;
        Ok(Blob::at(&format!("blobs/{}", digest.replace(':', "/"))))
    }

    fn open(&self, layout: &Path) -> anyhow::Result<File> {
        let mut file = open_inside(layout, &self.path)?;
        if let Some(expected) = &self.sha256 {
            let mut hasher = IoWrapper(Sha256::new());
            io::copy(&mut file, &mut hasher)?;
            ensure!(hex::encode(hasher.0.finalize()) == *expected, "it is damaged: its checksum does not match");
            file.rewind()?;
        }
        Ok(file)
    }

    fn json(&self, layout: &Path) -> anyhow::Result<Value> {
        let parse = |file: File| Ok(serde_json::from_reader(BufReader::new(file.take(JSON_BYTES_MAX)))?);
        self.open(layout).and_then(parse).with_context(|| format!("cannot read {:?}", self.path))
    }
}

/// The layers of the image in `layout`, the lowest first, or `None` if it is some other directory.
pub fn layers(layout: &Path) -> anyhow::Result<Option<Vec<Blob>>> {
    if let Ok(images) = Blob::at("manifest.json").json(layout)
        && let Some(paths) = images[0]["Layers"].as_array()
    {
        ensure!(images[1].is_null(), SEVERAL_IMAGES);
        let config = checked_config(layout, images[0]["Config"].as_str().map(Blob::at))?;
        let layer = |(index, path): (usize, &Value)| {
            let mut blob = Blob::at(path.as_str().context("its manifest.json is damaged")?);
            if blob.path.ends_with(".tar") {
                let digest = config["rootfs"]["diff_ids"][index].as_str();
                blob.sha256 = digest.and_then(|digest| digest.strip_prefix("sha256:")).map(str::to_owned);
            }
            Ok(blob)
        };
        return paths.iter().enumerate().map(layer).collect::<anyhow::Result<_>>().map(Some);
    }
    if open_inside(layout, "oci-layout").is_err() {
        return Ok(None);
    }
    let mut document = Blob::at("index.json").json(layout)?;
    for _ in 0..INDEX_DEPTH_MAX {
        if let Some(layers) = document["layers"].as_array() {
            checked_config(layout, Blob::of(&document["config"]).ok())?;
            return layers.iter().map(Blob::of).collect::<anyhow::Result<_>>().map(Some);
        }
        document = Blob::of(choose(&document)?)?.json(layout)?;
    }
    bail!("its indexes are nested more than {INDEX_DEPTH_MAX} deep")
}

/// Reads an image's config, if it has one, and refuses another platform. An index need not name the platform.
fn checked_config(layout: &Path, blob: Option<Blob>) -> anyhow::Result<Value> {
    let config = blob.map(|blob| blob.json(layout)).transpose()?.unwrap_or_default();
    platform::check(config["os"].as_str().unwrap_or_default(), config["architecture"].as_str().unwrap_or_default())?;
    Ok(config)
}

/// The entry of an index for this machine.
fn choose(index: &Value) -> anyhow::Result<&Value> {
    let architecture = platform::host_architecture();
    let fits = |entry: &&Value| {
        let platform = &entry["platform"];
        platform.is_null() || platform["os"] == "linux" && platform["architecture"] == architecture
    };
    let mut fitting = index["manifests"].as_array().into_iter().flatten().filter(fits);
    let first = fitting.next().with_context(|| format!("its OCI index lists no image for linux/{architecture}"))?;
    let is_same_image = |other: &Value| {
        other["digest"] == first["digest"] || other["platform"]["variant"] != first["platform"]["variant"]
    };
    ensure!(fitting.all(is_same_image), SEVERAL_IMAGES);
    Ok(first)
}

/// In a layer, `/` is the image's root. Nix and kaniko write such names.
fn make_relative(path: &mut PathBuf) {
    if let Ok(relative) = path.strip_prefix("/") {
        *path = relative.to_owned();
    }
}

/// Applies the layers, with their whiteouts, to the new directory `root`.
pub fn merge(layout: &Path, layers: &[Blob], root: &Path) -> anyhow::Result<()> {
    let mut writer = TreeWriter::create(root, &Progress::start("Merging the layers", || None))?;
    for layer in layers {
        writer.begin_layer();
        let marker = if layer.sha256.is_some() { EndMarker::Optional } else { EndMarker::Required };
        let apply = |file| {
            unpack::read_archive(&mut compression::decompress(file)?, marker, &mut |mut entry| {
                make_relative(&mut entry.path);
                if let Kind::HardLink(target) = &mut entry.kind {
                    make_relative(target);
                }
                let parent = entry.path.parent().unwrap_or(Path::new(""));
                match entry.path.file_name().and_then(|name| name.as_bytes().strip_prefix(b".wh.")) {
                    Some(b".wh..opq") => writer.hide_lower(parent, None),
                    Some(b"" | b"." | b"..") => bail!("{:?} is not a valid whiteout", entry.path),
                    Some(name) => writer.hide_lower(parent, Some(OsStr::from_bytes(name))),
                    None => writer.add_to_image(entry),
                }
            })
        };
        layer.open(layout).and_then(apply).with_context(|| format!("layer {:?}", layer.path))?;
    }
    writer.finish()
}
