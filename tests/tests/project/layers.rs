//! The boundaries inside the brick server, the manager, the client and the mount that `docs/architecture.md` describes and the compiler cannot enforce.

use crate::style::{files_with, must_be_empty, short};
use anyhow::{Context as _, ensure};
use std::fs;

const BRICK: &str = "server/src/brick/";
/// Each of these folders may use only those before it.
const LAYERS: [&str; 3] = ["activity", "host", "session"];
/// The modules of `client` and of `mount`, in the same order.
const CLIENT_LAYERS: &str = "clock task mistakes signals types records write_behind away probe options calls routing \
    session connection grpc reconnect event_loop router permits stripes volume inode_search";
const MOUNT_LAYERS: &str =
    "cache consistency ledger lock_fence promise prefetch tables kernel host backend changes state fs ops";
const MANAGER: &str = "server/src/manager/";
/// The modules of the manager, in the same order and in the groups of `docs/architecture.md`. A module of a folder can have a
/// place of its own. `mod.rs` comes last.
const MANAGER_LAYERS: [&str; 5] = [
    "ticks task_table reserve cluster_db shrink state_copy records raft",
    "settings peers own_address set_ask_queue ca_rotation::staging log_progress node hearing node_removal proposals \
     read_index candidacy care certificates join majority node_reports set_asks standstill",
    "follow bricks resolved_paths brick_path coded_bricks create brick_orders addresses context",
    "audit_text backup ca_rotation clients managing_clients client_paths confirmation locate inspection activity \
     volume_sync adoption creation heal name_check scrub set_care health heal::info scrub::commands former_bricks \
     dispersed reset_set replace spares quotas snapshots mirrors resize replicas stopping restore recovery state_disk reports \
     figures overview",
    "order_handler admin_versions service peers::door peers::service startup",
];
/// What the manager's modules import from its root, with the modules that define it.
const MANAGER_EXPORTS: [(&str, &str); 2] = [("context", "Manager"), ("brick_orders", "BrickOrder")];
/// What the mount's library leaves to its `Host`, so that the simulator can run it.
const OUTSIDE_WORLD: [&str; 8] =
    ["Instant::now", ".elapsed()", "SystemTime", "std::thread", "std::fs", "std::env", "rustix", "fuser"];
/// The files that translate between "send this again" and its code in the protocols.
const RETRY_CODECS: [&str; 3] = ["common/src/errno.rs", "server/set/src/stop.rs", "client/src/calls/retry.rs"];

/// The path and the code of each source file below a folder, without tests and comments.
pub fn sources(folder: &str) -> anyhow::Result<Vec<(String, String)>> {
    let mut sources = Vec::new();
    for path in files_with(&["rs"])? {
        let name = short(&path);
        if name.starts_with(folder) && !name.contains("tests") && !name.contains("sim/") {
            let text = fs::read_to_string(&path)?;
            let lines = text.lines().take_while(|line| *line != "mod tests {");
            let code: Vec<&str> = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
            sources.push((name, code.join("\n")));
        }
    }
    ensure!(!sources.is_empty(), "no source files below {folder}");
    Ok(sources)
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Whether the code of a module that lies `depth` levels below `brick` names a layer.
fn uses(code: &str, depth: usize, layer: &str) -> bool {
    uses_below("brick::", code, depth, layer)
}

fn uses_below(root: &str, code: &str, depth: usize, layer: &str) -> bool {
    [root.to_owned(), "super::".repeat(depth)].iter().any(|root| {
        code.split(root.as_str()).skip(1).any(|rest| match rest.split_once(';') {
            Some((group, _)) if group.starts_with('{') => words(group).any(|word| word == layer),
            _ => words(rest).next() == Some(layer),
        })
    })
}

/// Whether a declaration can be visible outside its crate.
fn is_exported(line: &str) -> bool {
    line.trim_start().starts_with("pub ")
}

/// The exported functions that take the engine and return, or pass to a callback, a mutable reference. `BrickStore` is
/// the read-only view of the store, and needs `&mut` for its caches.
fn mutable_accessors(code: &str) -> Vec<&str> {
    let (mut found, mut is_engine, mut rest) = (Vec::new(), false, code);
    while let Some((line, next)) = rest.split_once('\n') {
        is_engine = line == "impl SetEngine {" || is_engine && line != "}";
        if is_exported(line) && line.contains("fn ") {
            let signature = rest.split('{').next().unwrap_or_default().replace("&mut dyn BrickStore", "");
            let returns = signature.rsplit_once("->").is_some_and(|(_, result)| result.contains("mut "));
            let lends = ["Fn(&mut ", "FnMut(&mut ", "FnOnce(&mut "].iter().any(|it| signature.contains(it));
            if (is_engine || signature.contains("mut SetEngine")) && (returns || lends) {
                found.push(line.trim());
            }
        }
        rest = next;
    }
    found
}

fn depth_of(name: &str) -> usize {
    name.trim_start_matches(BRICK).trim_end_matches("/mod.rs").split('/').count()
}

#[test]
fn brick_folders_use_only_the_layers_below_them() -> anyhow::Result<()> {
    let mut wrong = Vec::new();
    for (index, layer) in LAYERS.iter().enumerate() {
        for (name, code) in sources(&format!("{BRICK}{layer}/"))? {
            let above = LAYERS[index + 1..].iter().filter(|above| uses(&code, depth_of(&name), above));
            wrong.extend(above.map(|above| format!("{name} uses {above}")));
        }
    }
    must_be_empty("imports from a higher layer", &wrong)
}

#[test]
fn the_modules_of_the_client_and_the_mount_import_one_way() -> anyhow::Result<()> {
    let mut wrong = Vec::new();
    for (folder, layers) in [("client/src/", CLIENT_LAYERS), ("mount/src/", MOUNT_LAYERS)] {
        for (name, code) in sources(folder)?.into_iter().filter(|(name, _)| !name.ends_with("/lib.rs")) {
            let path: Vec<&str> =
                name[folder.len()..].trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
            let mut above = words(layers).skip_while(|layer| *layer != path[0]);
            ensure!(above.next().is_some(), "{name} is in no layer");
            let used = above.filter(|layer| uses_below("crate::", &code, path.len(), layer));
            wrong.extend(used.map(|layer| format!("{name} uses {layer}")));
        }
    }
    must_be_empty("imports from a higher layer", &wrong)
}

/// Whether the code of the manager's module at `path` names a layer of the manager.
fn uses_in_manager(code: &str, path: &[&str], layer: &str) -> bool {
    let names = |name: &str| uses_below("manager::", code, path.len(), name);
    match layer.split_once("::") {
        Some((folder, module)) if folder == path[0] => code.contains(&format!("{module}::")),
        Some((folder, module)) => uses_below(&format!("{folder}::"), code, path.len(), module),
        None => names(layer) || MANAGER_EXPORTS.iter().any(|(module, export)| *module == layer && names(export)),
    }
}

#[test]
fn the_modules_of_the_manager_import_one_way() -> anyhow::Result<()> {
    let layers: Vec<&str> = MANAGER_LAYERS.iter().flat_map(|group| group.split_whitespace()).collect();
    let place = |name: &str| layers.iter().position(|layer| *layer == name);
    let mut wrong = Vec::new();
    for (name, mut code) in sources(MANAGER)?.into_iter().filter(|(name, _)| name[MANAGER.len()..] != *"mod.rs") {
        let path: Vec<&str> =
            name[MANAGER.len()..].trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
        let own = place(&path[..path.len().min(2)].join("::")).or_else(|| place(path[0]));
        let own = own.with_context(|| format!("{name} is in no layer"))?;
        // A module that lies below the rest of its folder is no use of that folder.
        for lower in layers[..own].iter().filter(|layer| layer.contains("::")) {
            code = code.replace(lower, "");
        }
        let used = layers[own + 1..].iter().filter(|layer| uses_in_manager(&code, &path, layer));
        wrong.extend(used.map(|layer| format!("{name} uses {layer}")));
    }
    must_be_empty("imports from a higher layer", &wrong)
}

#[test]
fn the_mount_has_no_clock_thread_or_system_call() -> anyhow::Result<()> {
    let mut wrong = Vec::new();
    for (name, code) in sources("mount/src/")? {
        wrong.extend(OUTSIDE_WORLD.iter().filter(|word| code.contains(*word)).map(|word| format!("{name}: {word}")));
    }
    must_be_empty("things to ask the Host for", &wrong)
}

#[test]
fn only_the_set_can_change_the_state_of_its_engine() -> anyhow::Result<()> {
    let (mut wrong, mut has_definition) = (Vec::new(), false);
    for (name, code) in sources("server/set/")? {
        let fields = code.lines().skip_while(|line| *line != "pub struct SetEngine {").skip(1);
        let mut lines: Vec<&str> = fields.take_while(|line| *line != "}").collect();
        has_definition |= !lines.is_empty();
        lines.retain(|line| is_exported(line));
        lines.extend(mutable_accessors(&code));
        wrong.extend(lines.iter().map(|line| format!("{name}: {}", line.trim())));
    }
    ensure!(has_definition, "the definition of SetEngine was not found");
    must_be_empty("ways to the engine's state from outside set/; add an operation to the set instead", &wrong)
}

#[test]
fn only_codecs_know_the_errno_of_a_retry() -> anyhow::Result<()> {
    let users = sources("")?.into_iter().filter(|(_, code)| code.contains("EHOSTDOWN")).map(|(name, _)| name);
    let wrong: Vec<String> = users.filter(|name| !RETRY_CODECS.contains(&name.as_str())).collect();
    must_be_empty("files that use EHOSTDOWN", &wrong)
}

#[test]
fn violations_are_recognised() {
    for code in ["use crate::brick::volume::State;", "use crate::brick::{store, volume};", "super::super::volume::f()"]
    {
        assert!(uses(code, 2, "volume"), "{code}");
    }
    for (code, layer) in [
        ("use crate::manager::{CommandId, Manager};", "context"),
        ("use crate::manager::heal::{Asker, info};", "heal::info"),
        ("let door = door::open();", "peers::door"),
    ] {
        assert!(uses_in_manager(code, &["peers"], layer), "{code}");
    }
    assert!(!uses("use crate::brick::store::volume;\nuse super::volume;", 2, "volume"));
    let code = "impl SetEngine {
    pub fn returns(
        &mut self,
    ) -> Option<&mut Held> {}
    pub fn reads(&mut self) -> &Held {}
    pub(super) fn internal(&mut self) -> &mut Held {}
}
pub fn lends(set: &mut SetEngine, edit: impl FnOnce(&mut Held)) {}
pub fn unrelated(held: &mut Held) -> &mut Holding {}
";
    let names: Vec<_> = mutable_accessors(code).into_iter().filter_map(|line| words(line).nth(2)).collect();
    assert_eq!(names, ["returns", "lends"]);
}
