//! `brickctl container`: LXC containers that are stored on a volume.

use crate::Outcome;
use crate::args::{ContainerArgs, ContainerCommand, Format, Global};
use crate::output::{confirm_on_terminal, print_done, print_json, table, write_out};
use brickfs_containers::container::{self, Created, Listed, Network, background};
use brickfs_containers::options::Locations;

/// Runs a container command.
pub fn run(global: &Global, args: &ContainerArgs) -> anyhow::Result<Outcome> {
    global.check_local()?;
    let locations = &Locations::from(&args.locations);
    let done = |text: String| print_done(global, &text);
    match &args.command {
        ContainerCommand::Create { name, image, settings } => {
            print_new(global, name, &container::create(locations, name, image, &settings.into())?)?;
        }
        ContainerCommand::Clone { source, name, settings } => {
            print_new(global, name, &container::clone(locations, source, name, &settings.into())?)?;
        }
        ContainerCommand::Commit { name, image, format } => {
            let image = container::commit(locations, name, image, format.format.map(Into::into))?;
            super::image::print_new(global, &image)?;
        }
        ContainerCommand::Set { name, changes } => done(container::set(locations, name, &changes.into())?)?,
        ContainerCommand::Resize { name, size } => done(container::resize(locations, name, *size)?)?,
        ContainerCommand::Convert { name, size } => done(container::convert(locations, name, *size)?)?,
        ContainerCommand::Mount { name, directory } => done(container::mount(locations, name, directory)?)?,
        ContainerCommand::List => print_list(global, container::list(locations)?)?,
        ContainerCommand::Start { name, assume_fenced } => done(container::start(locations, name, *assume_fenced)?)?,
        ContainerCommand::Stop { name, timeout } => done(container::stop(locations, name, *timeout)?)?,
        ContainerCommand::Rm { name } => {
            let confirm = || confirm_on_terminal(global, &format!("Delete container '{name}' and all its changes?"));
            done(container::delete(locations, name, confirm)?)?;
        }
        ContainerCommand::Expose { name, directory } => background::expose(locations, name, directory)?,
        ContainerCommand::Disk(args) => background::serve_disk(&args.into()),
        ContainerCommand::Hook(args) => background::run_hook(locations, &args.into())?,
        ContainerCommand::Supervise(args) => background::supervise(locations, &args.into())?,
        ContainerCommand::Hold(args) => background::hold(locations, &args.into())?,
    }
    Ok(Outcome::Fine)
}

/// Reports a new container.
fn print_new(global: &Global, name: &str, created: &Created) -> anyhow::Result<()> {
    let network = match &created.network {
        None => "no network".to_owned(),
        Some(Network { ip: Some(ip), bridge, .. }) => format!("address {ip} on {bridge}"),
        Some(Network { bridge, .. }) => format!("no static address on {bridge}"),
    };
    match global.output {
        Format::Json => print_json(&created.describe()?),
        Format::Text => {
            write_out(&format!("Container '{name}' is created from image '{}', with {network}.\n", created.image))
        }
    }
}

fn print_list(global: &Global, containers: Vec<Listed>) -> anyhow::Result<()> {
    if global.output == Format::Json {
        return print_json(&containers);
    }
    if containers.is_empty() {
        return write_out("There are no containers. Make one with 'brickctl container create NAME --image IMAGE'.\n");
    }
    let mut rows = vec![["NAME", "STATE", "HOST", "IMAGE", "ADDRESS"].map(str::to_owned).to_vec()];
    rows[0].extend(containers.iter().any(|listed| listed.problem.is_some()).then(|| "PROBLEM".to_owned()));
    rows.extend(containers.into_iter().map(|Listed { name, state, host, image, network, problem, .. }| {
        let cells = [Some(name), Some(state.to_owned()), host, image, network.and_then(|network| network.ip)];
        cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).into_iter().chain(problem).collect()
    }));
    write_out(&table(&rows))
}
