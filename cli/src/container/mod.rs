//! `brickctl container`: LXC containers whose root is an overlay of a shared image and their own layer, both on a volume.

mod catalogue;
mod config;
mod create;
mod lifecycle;
mod listing;
mod lxc;
mod ownership;
mod run;
mod spec;

pub use catalogue::images_in_use;
pub use lxc::Lxc;

use crate::Outcome;
use crate::args::{ContainerArgs, ContainerCommand, Global};
use crate::output::{confirm_on_terminal, print_done};
use crate::store::{self, Store};
use crate::tree::catch_interrupts;
use catalogue::Container;
use run::Run;

/// Runs a container command.
pub fn run(global: &Global, args: &ContainerArgs) -> anyhow::Result<Outcome> {
    global.check_local()?;
    let locations = &args.locations;
    let open_store = || Store::open(locations.store.as_deref());
    let open = || anyhow::Ok((open_store()?, Lxc::new(locations.lxcpath.as_deref())?));
    match &args.command {
        ContainerCommand::Create { name, image, settings } => {
            let (store, lxc) = open()?;
            catch_interrupts()?;
            let spec = create::create(&store, &lxc, name, image, settings)?;
            listing::print_new(global, &store, name, spec)?;
        }
        ContainerCommand::Clone { source, name, settings } => {
            let (store, lxc) = open()?;
            catch_interrupts()?;
            let spec = create::clone(&store, &lxc, &Container::open(&store, source)?, name, settings)?;
            listing::print_new(global, &store, name, spec)?;
        }
        ContainerCommand::Commit { name, image } => {
            let store = open_store()?;
            catch_interrupts()?;
            let info = create::commit(&store, &Container::open(&store, name)?, image)?;
            crate::image::print_new(global, image, info)?;
        }
        ContainerCommand::List => listing::list(global, Store::find(locations.store.as_deref())?.as_ref())?,
        ContainerCommand::Start { name, assume_fenced } => {
            let (store, lxc) = open()?;
            print_done(global, &lifecycle::start(&store, &lxc, name, *assume_fenced)?)?;
        }
        ContainerCommand::Stop { name, timeout } => {
            let (store, lxc) = open()?;
            print_done(global, &lifecycle::stop(&store, &lxc, name, *timeout)?)?;
        }
        ContainerCommand::Rm { name } => {
            let (store, lxc) = open()?;
            store::check_name("container", name)?;
            confirm_on_terminal(global, &format!("Delete container '{name}' and all its changes?"))?;
            print_done(global, &lifecycle::delete(&store, &lxc, name)?)?;
        }
        ContainerCommand::Hook(args) => run::run_hook(&Run::new(locations, args)?)?,
        ContainerCommand::Supervise(args) => run::supervise(&Run::new(locations, args)?)?,
        ContainerCommand::Hold(args) => run::hold(&Run::new(locations, args)?)?,
    }
    Ok(Outcome::Fine)
}
