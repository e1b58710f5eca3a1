//! `brickctl image`: root file systems that are stored once and shared by containers.

use crate::Outcome;
use crate::args::{Format, Global, ImageArgs, ImageCommand};
use crate::output::{confirm_on_terminal, print_done, print_json, size, table, write_out};
use anyhow::Context as _;
use brickfs_containers::image::{self, Listed};
use brickfs_containers::options::Locations;
use std::path::Path;

/// Runs an image command.
pub fn run(global: &Global, args: &ImageArgs) -> anyhow::Result<Outcome> {
    global.check_local()?;
    let locations = &Locations::from(&args.locations);
    match &args.command {
        ImageCommand::Import { name, source, format } => {
            print_new(global, &image::import(locations, name, source, format.format.map(Into::into))?)?;
        }
        ImageCommand::Bootstrap { name, suite, mirror, format, .. } => {
            let format = format.format.map(Into::into);
            print_new(global, &image::bootstrap(locations, name, suite.as_deref(), mirror.as_deref(), format)?)?;
        }
        ImageCommand::Convert { name } => {
            image::convert(locations, name)?;
            print_done(global, &format!("Image '{name}' is stored as a file."))?;
        }
        ImageCommand::List => print_list(global, image::list(locations)?)?,
        ImageCommand::Export { name, file } => {
            image::export(locations, name, file)?;
            if file != Path::new("-") {
                print_done(global, &format!("Image '{name}' is exported to {}.", file.display()))?;
            }
        }
        ImageCommand::Rm { name } => {
            image::delete(locations, name, || confirm_on_terminal(global, &format!("Delete image '{name}'?")))?;
            print_done(global, &format!("Image '{name}' is deleted."))?;
        }
    }
    Ok(Outcome::Fine)
}

/// Reports a new image.
pub fn print_new(global: &Global, image: &Listed) -> anyhow::Result<()> {
    let (name, info) = (&image.name, image.info.as_ref().context("the new image has no description")?);
    match global.output {
        Format::Json => print_json(image),
        Format::Text => write_out(&format!("Image '{name}' is ready: {} files, {}.\n", info.files, size(info.bytes))),
    }
}

fn print_list(global: &Global, images: Vec<Listed>) -> anyhow::Result<()> {
    if global.output == Format::Json {
        return print_json(&images);
    }
    if images.is_empty() {
        return write_out(
            "There are no images. Make one with 'brickctl image bootstrap NAME --busybox' or 'import'.\n",
        );
    }
    let mut rows = vec![["NAME", "SIZE", "CONTAINERS", "CREATED", "SOURCE"].map(str::to_owned).to_vec()];
    rows.extend(images.into_iter().map(|Listed { name, info, containers, .. }| match info {
        Some(info) => {
            let (created, source) =
                (brickfs_admin::clock::date(info.created_ms), info.source.escape_debug().to_string());
            vec![name, size(info.bytes), containers.len().to_string(), created, source]
        }
        None => vec![name, "(partly deleted)".to_owned()],
    }));
    write_out(&table(&rows))
}
