//! `brickd.toml` and `client.toml` take the spellings of the flags, and their errors name the file, the line and the key.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::{Nodes, Place, free_port};
use brickfs_tests::run::{program, run};
use std::fs;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[test]
fn keys_and_values_are_spelled_as_flags_are() {
    case(&[Need::Root], |case| {
        let (dir, port) = (case.in_memory()?, free_port()?);
        let file = dir.join("brickd.toml");
        let text = format!(
            "\u{feff}advertise = '127.0.2.7:{port}'\r\ncertificate-life-s = '2d'\r\nconnect_from = '127.0.0.1'\r\n\
             poll = 'OFF'\r\nwitness = 'no'\r\nnice = '3'\r\nmetrics = 'None'\r\nstate = 'overridden by its flag'\r\n"
        );
        fs::write(&file, text)?;
        let mut check = Command::new(program("brickd")?);
        run(check.args(["--check-config", "--config"]).arg(&file).arg("--state").arg(dir.join("unused")))?.ok()?;
        ensure!(!dir.join("unused").exists(), "--check-config has started brickd");
        let (mut nodes, args) = (Nodes::none(&dir)?, vec!["--config".to_owned(), file.display().to_string()]);
        nodes.add_at(Place { address: format!("127.0.0.1:{port}"), words_before: Vec::new(), args }, None)?;
        let peers = nodes.json(1, &["peer", "list"])?;
        ensure!(peers[0]["addresses"][0] == format!("127.0.2.7:{port}"), "{peers}");
        let client = nodes.json(1, &["client", "add", "laptop"])?;
        let ends = UNIX_EPOCH + Duration::from_millis(client["ends_ms"].as_u64().context("no end")?);
        ensure!(ends.duration_since(SystemTime::now())?.as_secs() / 3_600 == 47, "the certificate ends at {ends:?}");
        Ok(())
    });
}

#[test]
fn an_error_names_the_file_the_line_and_the_key() {
    case(&[], |case| {
        let dir = case.in_memory()?;
        let file = dir.join("settings.toml");
        for (name, line, expected) in [
            ("brickd", "colour = 'red'", "colour: unknown key"),
            ("brickd", "poll = 'maybe'", "poll: 'maybe' is neither on nor off"),
            ("brickd", "poll = off", "poll: the value needs straight quotes, as in poll = \"off\""),
            ("brickd", "poll\u{a0}= 'off'", "poll: the line contains a no-break space"),
            ("brickd", "nice = 30", "nice: must be from -20 to 19"),
            ("brickd", "max-protocol = 99", "max-protocol: must be from"),
            ("brickd", "nice = 1.5", "nice: give text in quotes"),
            ("brickd", "node-name = 'a:b'", "node-name: 'a:b' is not a valid node name"),
            ("brickd", "node-name = 'unclosed", "node-name: "),
            ("brickd", "listen = ['127.0.0.1:1', '127.0.0.1:2']", "listen: give one value"),
            ("brickd", "advertise = ['no-port']", "advertise: 'no-port' is not an address"),
            ("brickd", "metrics = 'somewhere'", "metrics: must be a numeric"),
            ("brickd", "metrics = '127.0.0.1:24180'", "metrics: must have another port than listen"),
            ("brickd", "log = 'loud'", "log: 'loud' is not a log level"),
            ("brickd", "certificate_life_s = '1s'", "certificate_life_s: must be from 5"),
            ("brickd", "Socket = '/twice'", "Socket: this key is already set"),
            ("brickfs", "volume = 'a b'", "volume: 'a b' is not a volume name"),
            ("brickfs", "volumes = 'a'", "volumes: unknown key"),
        ] {
            fs::write(&file, format!("# A comment\nsocket = '{}/s'\n{line}\n", dir.display()))?;
            let mut command = Command::new("timeout");
            command.arg("20").arg(program(name)?).arg("--config").arg(&file);
            command.args((name == "brickd").then_some("--state")).arg(dir.join("unused"));
            let error = run(&mut command)?.refused(1)?;
            ensure!(error.starts_with(&format!("{name}: {}, line 3: {expected}", file.display())), "{line}: {error}");
        }
        ensure!(!dir.join("unused").exists(), "brickd has started");
        Ok(())
    });
}
