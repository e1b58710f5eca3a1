//! Accepts what GlusterFS administrators type from habit. `syntax` translates the command line before clap sees it. The
//! operands are translated afterwards: `options` the keys and values of volume options, and `hosts` the hosts of bricks.

mod disperse;
mod hosts;
mod options;
mod syntax;

pub use hosts::find_node;
pub use syntax::translate;

use crate::args::{Global, Group, PeerCommand, SpareCommand, VolumeCommand};

/// Rewrites the operands of a command to the spelling that `brickd` expects.
pub fn respell_operands(global: &Global, group: &mut Group) -> anyhow::Result<()> {
    let command = match group {
        Group::Volume(command) => command,
        Group::Peer(PeerCommand::Remove { node }) => return hosts::respell_node(global, node),
        Group::Spare(SpareCommand::Maintenance { node, .. }) => return hosts::respell_node(global, node),
        Group::Spare(SpareCommand::Add { brick, .. } | SpareCommand::Remove { brick }) => {
            return hosts::respell_bricks(global, vec![brick]);
        }
        _ => return Ok(()),
    };
    let bricks: Vec<&mut String> = match command {
        VolumeCommand::Set { key, value, .. } => return options::respell(key, Some(value)),
        VolumeCommand::Get { key: Some(key), .. } | VolumeCommand::Reset { key: Some(key), .. } => {
            return options::respell(key, None);
        }
        VolumeCommand::Create(order) => order.bricks.iter_mut().collect(),
        VolumeCommand::AddBrick(order) => order.bricks.iter_mut().collect(),
        VolumeCommand::RemoveBrick(order) => order.words.iter_mut().collect(),
        VolumeCommand::ReplaceBrick(order) => order.new.iter_mut().chain([&mut order.old]).collect(),
        VolumeCommand::ResetBrick(order) => vec![&mut order.brick],
        VolumeCommand::ResetSet { from, .. } => vec![from],
        _ => return Ok(()),
    };
    hosts::respell_bricks(global, bricks)
}
