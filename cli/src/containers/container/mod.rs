//! `brickctl container`: LXC containers whose root is an overlay of a shared image and their own layer, both on a volume.

mod catalogue;
mod change;
mod config;
mod create;
mod identity;
mod inspect;
mod lifecycle;
mod listing;
mod ownership;
mod run;
mod spec;
mod stop;

pub use catalogue::images_in_use;
pub use lifecycle::require_stopped;

use crate::Outcome;
use crate::args::{ContainerArgs, ContainerCommand, Global};
use crate::containers::format::disk;
use crate::containers::images::{self, NewImage};
use crate::containers::lxc::Lxc;
use crate::containers::store::{self, Store};
use crate::output::{confirm_on_terminal, print_done};
use catalogue::Container;
use create::Origin;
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
            crate::interrupts::catch()?;
            create::create(&store, &lxc, name, Origin::Image(image), settings)?;
            listing::print_new(global, &store, name)?;
        }
        ContainerCommand::Clone { source, name, settings } => {
            let (store, lxc) = open()?;
            crate::interrupts::catch()?;
            create::create(&store, &lxc, name, Origin::Container(&Container::open(&store, source)?), settings)?;
            listing::print_new(global, &store, name)?;
        }
        ContainerCommand::Commit { name, image, format } => {
            let store = open_store()?;
            crate::interrupts::catch()?;
            let image = NewImage { store: &store, name: image, format: format.format };
            images::print_new(global, &image, create::commit(&Container::open(&store, name)?, &image)?)?;
        }
        ContainerCommand::Set { name, changes } => {
            let (store, lxc) = open()?;
            print_done(global, &change::set(&store, &lxc, name, changes)?)?;
        }
        ContainerCommand::Resize { name, size } => {
            print_done(global, &change::resize(&Container::open(&open_store()?, name)?, *size)?)?;
        }
        ContainerCommand::Convert { name, size } => {
            let store = open_store()?;
            crate::interrupts::catch()?;
            print_done(global, &change::convert(&store, &Container::open(&store, name)?, *size)?)?;
        }
        ContainerCommand::Mount { name, directory } => {
            let store = Store::open_to_read(locations.store.as_deref())?;
            print_done(global, &inspect::mount(&store, &Container::open(&store, name)?, directory)?)?;
        }
        ContainerCommand::Expose { name, directory } => {
            let store = Store::open_to_read(locations.store.as_deref())?;
            inspect::expose(&store, &Container::open(&store, name)?, directory)?;
        }
        ContainerCommand::List => listing::list(global, Store::find(locations.store.as_deref())?.as_ref())?,
        ContainerCommand::Start { name, assume_fenced } => {
            let (store, lxc) = open()?;
            print_done(global, &lifecycle::start(&store, &lxc, name, *assume_fenced)?)?;
        }
        ContainerCommand::Stop { name, timeout } => {
            let lxc = Lxc::new(locations.lxcpath.as_deref())?;
            print_done(global, &stop::stop(locations.store.clone(), lxc, name, *timeout)?)?;
        }
        ContainerCommand::Rm { name } => {
            let (store, lxc) = open()?;
            store::check_name("container", name)?;
            confirm_on_terminal(global, &format!("Delete container '{name}' and all its changes?"))?;
            print_done(global, &lifecycle::delete(&store, &lxc, name)?)?;
        }
        ContainerCommand::Disk(args) => disk::serve(args),
        ContainerCommand::Hook(args) => run::run_hook(&Run::new(locations, args)?)?,
        ContainerCommand::Supervise(args) => run::supervise(&Run::new(locations, args)?)?,
        ContainerCommand::Hold(args) => run::hold(&Run::new(locations, args)?)?,
    }
    Ok(Outcome::Fine)
}
