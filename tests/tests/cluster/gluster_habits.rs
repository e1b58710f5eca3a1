//! Commands typed from GlusterFS habit work, or name the BrickFS way.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::{Nodes, Place, free_port};
use brickfs_tests::run::{Ran, program, run};
use brickfs_tests::site::WITHIN;
use serde_json::{Value, json};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const NEEDS: &[Need] = &[Need::Root, Need::Program("unshare")];
const HOSTS: &str = "127.0.0.1 localhost
127.0.2.1 one.example.test both.example.test
127.0.2.2 two.example.test
127.0.2.2 both.example.test
127.0.2.9 node-2.elsewhere.test
";

/// A cluster whose node N listens on 127.0.2.N, and a `brickctl` that resolves only the names in `HOSTS`.
struct Pool {
    nodes: Nodes,
    dir: PathBuf,
}

impl Pool {
    fn start(case: &Case, count: usize) -> anyhow::Result<Pool> {
        let dir = case.in_memory()?;
        fs::write(dir.join("hosts"), HOSTS)?;
        fs::write(dir.join("nsswitch.conf"), "hosts: files\n")?;
        let mut nodes = Nodes::none(&dir)?;
        for number in 1..=count {
            let address = format!("127.0.2.{number}:{}", free_port()?);
            nodes.add_at(Place { address, words_before: Vec::new(), args: Vec::new() }, None)?;
        }
        nodes.join_all()?;
        nodes.wait_voters()?;
        Ok(Pool { nodes, dir })
    }

    /// Runs a command line on node 1. `@` stands for the test's directory, and `~` for a space inside a word.
    fn run(&self, line: &str) -> anyhow::Result<Ran> {
        let script = "mount --bind hosts /etc/hosts && mount --bind nsswitch.conf /etc/nsswitch.conf && exec \"$@\"";
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script, "sh"]).current_dir(&self.dir).env("RESOLV_MULTI", "on");
        command.env_remove("BRICKFS_PLAYGROUND").arg(program("brickctl")?).arg("--socket").arg(self.nodes.socket(1));
        let dir = self.dir.display().to_string();
        run(command.args(line.split(' ').map(|word| word.replace('~', " ").replace('@', &dir))))
    }

    fn ok(&self, line: &str) -> anyhow::Result<String> {
        self.run(line)?.ok()
    }

    fn json(&self, line: &str) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.ok(&format!("{line} -o json"))?)?)
    }
}

/// One field of each element of a list.
fn column(list: &Value, field: &str) -> Value {
    list.as_array().into_iter().flatten().map(|row| row[field].clone()).collect()
}

/// Runs a command line that must fail before it looks for a server.
fn without_server(case: &Case, line: &str) -> anyhow::Result<Ran> {
    let socket = case.in_memory()?.join("none.sock");
    run(Command::new(program("brickctl")?).arg("--socket").arg(socket).args(line.split(' ')))
}

#[test]
fn create_takes_replica_stripe_transport_and_force_as_words() {
    case(NEEDS, |case| {
        let pool = Pool::start(case, 2)?;
        let info = pool.json("volume create r replica 2 transport tcp node-1:@/r1 node-2:@/r2 force")?;
        ensure!(info["type"] == "Replicate" && info["replica"] == 2, "{info}");
        let info = pool.json("volume create s stripe 2 node-1:@/s1 node-1:@/s2")?;
        ensure!(info["type"] == "Stripe" && info["stripe"] == 2, "{info}");
        let info = pool.json("volume create b stripe 2 replica 2 node-1:@/b1 node-2:@/b2 node-1:@/b3 node-2:@/b4")?;
        ensure!(info["type"] == "Striped-Replicate", "{info}");
        let line = pool.run("volume create v replica node-1:@/v1 node-2:@/v2")?.refused(2)?;
        ensure!(line.contains("'replica' needs a count"), "{line}");
        Ok(())
    });
}

#[test]
fn the_word_force_allows_the_root_file_system() {
    case(&[Need::Root, Need::Program("unshare"), Need::ScratchOnRoot], |case| {
        let pool = Pool::start(case, 1)?;
        let create = format!("volume create v node-1:{}/brick", case.on_disk()?.display());
        ensure!(pool.run(&create)?.refused(1)?.contains("root file system"));
        pool.ok(&format!("{create} force")).map(drop)
    });
}

#[test]
fn bricks_are_added_replaced_and_removed_in_gluster_syntax() {
    case(NEEDS, |case| {
        let pool = Pool::start(case, 3)?;
        pool.ok("volume create v node-1:@/a")?;
        pool.ok("volume add-brick v replica 2 127.0.2.2:@/b force")?;
        ensure!(pool.json("volume info v")?["replica"] == 2);
        pool.ok("--mode=script volume remove-brick v replica 1 two.example.test:@/b force")?;
        pool.ok("volume start v force")?;
        pool.ok("--mode=script volume stop v force")?;
        pool.ok("volume create w replica 2 node-1:@/w1 node-2:@/w2")?;
        pool.ok("volume start w")?;
        pool.ok("volume replace-brick w NODE-2:@/w2 127.0.2.3:@/w3 commit force")?;
        let paths = |volume: &str| anyhow::Ok(column(&pool.json(&format!("volume info {volume}"))?["bricks"], "path"));
        ensure!(paths("v")? == json!([pool.dir.join("a")]));
        ensure!(paths("w")? == json!([pool.dir.join("w1"), pool.dir.join("w3")]));
        Ok(())
    });
}

#[test]
fn peer_status_pool_list_and_peer_detach_work() {
    case(NEEDS, |case| {
        let pool = Pool::start(case, 2)?;
        let both = json!(["node-1", "node-2"]);
        let status = pool.json("peer status")?;
        ensure!(column(&status["nodes"], "name") == both && status["nodes"][0]["is_reachable"] == true, "{status}");
        ensure!(column(&pool.json("pool list")?, "name") == both);
        let question = pool.run("peer detach 127.0.2.2 force")?.refused(2)?;
        ensure!(question.contains("'node-2'") && question.contains("-y"), "{question}");
        pool.ok("--mode=script peer detach two.example.test")?;
        ensure!(column(&pool.json("pool list")?, "name") == json!(["node-1"]));
        Ok(())
    });
}

#[test]
fn status_get_and_heal_take_gluster_words() {
    case(NEEDS, |case| {
        let pool = Pool::start(case, 2)?;
        ensure!(pool.json("volume status")? == json!([]));
        pool.ok("volume create idle node-1:@/idle")?;
        pool.ok("volume create v replica 2 node-1:@/a node-2:@/b")?;
        pool.ok("volume start v")?;
        for line in ["volume status", "volume status all", "volume status all detail", "volume info all"] {
            ensure!(column(&pool.json(line)?, "name") == json!(["idle", "v"]), "{line}");
        }
        let detail = pool.ok("volume status v detail")?;
        ensure!(detail.starts_with("Volume v:") && detail.contains("FREE"), "{detail}");
        ensure!(pool.ok("volume get v all")? == pool.ok("volume get v")?);
        for line in ["volume heal v info", "volume heal v info summary", "volume heal v statistics heal-count"] {
            ensure!(pool.json(line)?["volume"] == "v", "{line}");
        }
        Ok(())
    });
}

#[test]
fn clients_profile_and_top_take_gluster_words() {
    case(&[Need::Root, Need::Fuse, Need::Program("unshare")], |case| {
        let pool = Pool::start(case, 1)?;
        pool.ok("volume create idle node-1:@/idle")?;
        pool.ok("volume create v node-1:@/v")?;
        pool.ok("volume start v")?;
        let mount = Mount::start(&pool.nodes.socket(1), "localhost:v", &pool.dir.join("mount"), &[])?;
        let ids = column(&pool.json("volume clients v")?["mounts"], "id");
        ensure!(ids[0].is_string() && column(&pool.json("volume status v clients")?["mounts"], "id") == ids, "{ids}");
        let all = pool.json("volume status all clients")?;
        ensure!(column(&all, "volume") == json!(["v"]) && column(&all[0]["mounts"], "id") == ids, "{all}");
        ensure!(pool.json("volume profile v info")?["bricks"].as_array().map(Vec::len) == Some(1));
        for (words, count) in [("open", 2), ("read", 2), ("write", 2), ("write list-cnt 1", 1)] {
            eventually_ok("the busy files are listed", WITHIN, || {
                ["a", "b"].iter().try_for_each(|name| fs::write(mount.path().join(name), "text"))?;
                let top = pool.json(&format!("volume top v {words}"))?;
                let listed = top["files"].as_array().map_or(0, Vec::len);
                ensure!(listed == count || (count > 1 && listed > count), "{words}: {top}");
                Ok(())
            })?;
        }
        mount.unmount()
    });
}

#[test]
fn the_check_of_all_volumes_fails_only_for_a_started_one() {
    case(NEEDS, |case| {
        let mut pool = Pool::start(case, 2)?;
        pool.ok("volume create idle node-1:@/idle")?;
        pool.ok("volume status --check")?;
        pool.ok("volume create v node-2:@/v")?;
        pool.ok("volume start v")?;
        pool.nodes.stop(2)?;
        ensure!(pool.run("volume status --check")?.code == Some(3));
        Ok(())
    });
}

#[test]
fn a_volume_named_like_a_keyword_stays_reachable() {
    case(NEEDS, |case| {
        let pool = Pool::start(case, 1)?;
        for name in ["all", "replica", "force", "detail", "clients", "disperse"] {
            ensure!(pool.json(&format!("volume create {name} node-1:@/{name}"))?["name"] == name);
            pool.ok(&format!("volume set {name} comment force"))?;
            ensure!(pool.json(&format!("volume get {name} comment"))?[0]["value"] == "force");
            pool.ok(&format!("volume start {name}"))?;
            ensure!(pool.json(&format!("volume status {name} clients"))?["volume"] == name);
            for command in ["status", "info"] {
                ensure!(pool.json(&format!("volume {command} {name}"))?["name"] == name, "{command} {name}");
            }
        }
        ensure!(pool.json("volume status")?.as_array().map(Vec::len) == Some(6));
        Ok(())
    });
}

#[test]
fn a_brick_names_its_node_by_address_fqdn_localhost_or_another_case() {
    case(NEEDS, |case| {
        let pool = Pool::start(case, 2)?;
        let info = pool.json(
            "volume create v 127.0.2.2:@/a two.example.test:@/b ONE.Example.Test.:@/c localhost:@/d NODE-2:@/e",
        )?;
        ensure!(column(&info["bricks"], "node") == json!(["node-2", "node-2", "node-1", "node-1", "node-2"]), "{info}");
        // Two spellings of one node are still one node.
        pool.run("volume create w replica 2 localhost:@/f 127.0.2.1:@/g")?.refused(1).map(drop)
    });
}

#[test]
fn a_host_that_matches_no_node_or_several_is_refused() {
    case(NEEDS, |case| {
        let pool = Pool::start(case, 2)?;
        for host in ["127.0.2.9", "node-2.elsewhere.test", "node-2.unknown.test", "127.0.513"] {
            let line = pool.run(&format!("volume create v {host}:@/a"))?.refused(1)?;
            ensure!(line.contains(&format!("there is no node '{host}'; the nodes are")), "{line}");
        }
        for host in ["both.example.test", "127.0.0.1"] {
            let line = pool.run(&format!("volume create v {host}:@/a"))?.refused(1)?;
            ensure!(line.contains(&format!("'{host}' matches several nodes (node-1, node-2)")), "{line}");
        }
        ensure!(pool.json("volume list")? == json!([]) && !pool.dir.join("a").exists());
        Ok(())
    });
}

#[test]
fn options_take_gluster_names_and_other_spellings_of_values() {
    case(NEEDS, |case| {
        let pool = Pool::start(case, 2)?;
        pool.ok("volume create v replica 2 node-1:@/a node-2:@/b")?;
        for (typed, key, stored) in [
            ("read-only ON", "read-only", "on"),
            ("read-only disable", "read-only", "off"),
            ("features.read-only enable", "read-only", "on"),
            ("lease 3s", "lease", "3000ms"),
            ("lease 2s", "lease", "2000ms"),
            ("lease 1.5~s", "lease", "1500ms"),
            ("storage.reserve 5~%", "reserve", "5%"),
            ("cluster.rebal-throttle LAZY", "rebalance-throttle", "lazy"),
            ("comment ON~Tuesdays", "comment", "ON Tuesdays"),
        ] {
            pool.ok(&format!("volume set v {typed}"))?;
            ensure!(pool.json("volume info v")?["options"][key] == stored, "{typed}");
        }
        for (typed, word) in [("lease 1min", "'1min'"), ("reserve 5GB", "'5GB'"), ("auth.allow *", "client add")] {
            let line = pool.run(&format!("volume set v {typed}"))?.refused(1)?;
            ensure!(line.contains(word), "{line}");
        }
        pool.ok("volume reset v all")?;
        ensure!(pool.json("volume info v")?["options"] == json!({"checksums": "on"}));
        Ok(())
    });
}

#[test]
fn what_has_no_equivalent_names_the_brickfs_way() {
    case(&[], |case| {
        for (line, way) in [
            ("volume add-brick v disperse 3 a:/b b:/b c:/b", "whole groups"),
            ("volume create v replica 3 arbiter 1 a:/b b:/b c:/b", "brickd --witness"),
            ("volume add-brick v replica 3 arbiter 1 c:/b", "brickd --witness"),
            ("volume heal v info split-brain", "no split-brain"),
            ("volume reset-brick v a:/b start", "docs/operations.md"),
            ("volume profile v start", "always on"),
            ("volume profile v stop", "always on"),
            ("volume clear-locks v / kind all posix", "volume locks"),
            ("volume quota v limit-usage / 1GB 70%", "no soft limits"),
            ("volume info --xml", "-o json"),
        ] {
            let message = without_server(case, line)?.refused(2)?;
            ensure!(message.contains(way), "{line}: {message}");
        }
        Ok(())
    });
}

#[test]
fn a_tip_never_suggests_a_destructive_command() {
    case(&[], |case| {
        for (line, word) in [
            ("peer prove n", "remove"),
            ("client remote c", "remove"),
            ("volume stp v", "stop"),
            ("volume delte v", "delete"),
            ("volume edict v c", "evict"),
            ("volume rest v", "reset"),
            ("volume remove-brik v", "remove-brick"),
            ("cluster restart", "restore"),
            ("container rmm c", "'rm'"),
            ("playground kil-node n", "kill-node"),
            ("volume heal v ful", "'full'"),
            ("volume rebalance v sop", "'stop'"),
            ("volume create v --forse a:/b", "--force"),
            ("volume reset-set v 0 --from a:/b --accept-los", "--accept-loss"),
        ] {
            let ran = without_server(case, line)?;
            ensure!(ran.code == Some(2) && !ran.stderr.contains(word), "{line}: {}", ran.stderr);
        }
        let harmless = without_server(case, "volume statsu v")?.stderr;
        ensure!(harmless.contains("tip:") && harmless.contains("'status'"), "{harmless}");
        Ok(())
    });
}

#[test]
fn with_json_output_errors_are_json() {
    case(NEEDS, |case| {
        let pool = Pool::start(case, 1)?;
        for (line, code, word) in [
            ("-o json volume info none", 1, "none"),
            ("volume stop v --output json", 2, "-y"),
            ("volume create v --output=json", 2, "<BRICK>"),
            ("volume stp v -ojson", 2, "'stp'"),
            ("-o json volume", 2, "subcommand"),
            ("-o json volume geo-replication v status", 2, "brickctl mirror"),
        ] {
            let error: Value = serde_json::from_str(&pool.run(line)?.refused(code)?).context(line)?;
            let has_word = error["error"].as_str().is_some_and(|text| text.contains(word));
            ensure!(error["ok"] == false && error["exit_code"] == code && has_word, "{line}: {error}");
        }
        ensure!(pool.ok("-o json volume --help")?.contains("Usage:"));
        Ok(())
    });
}
