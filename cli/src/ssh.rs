//! Runs a command on another machine through the operator's `ssh`, with its configuration, keys and prompts.

use brickfs_admin::UsageError;
use brickfs_common::volume_spec::shorten;
use brickfs_host::ip;
use std::io::{self, Read, Write as _};
use std::net::{IpAddr, Ipv6Addr};
use std::process::{Command, Stdio};

/// A host that is down, or goes down meanwhile, fails within a minute.
const OPTIONS: [&str; 5] = ["-T", "-o", "ConnectTimeout=15", "-o", "ServerAliveInterval=15"];
const OUTPUT_MAX_BYTES: u64 = 1 << 20;
/// The exit code of `ssh` for its own errors.
pub const EXIT_NO_CONNECTION: i32 = 255;

/// `[USER@]HOST`, where HOST may be an alias from the SSH configuration. Neither part can pass for an option, or
/// means anything to a shell that runs a `ProxyCommand`.
pub struct Destination {
    user: Option<String>,
    host: String,
}

/// How a remote command ended.
pub struct Finished {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Destination {
    /// An IPv6 address may have brackets.
    pub fn parse(text: &str) -> Result<Destination, UsageError> {
        let (user, host) = text.rsplit_once('@').map_or((None, text), |(user, host)| (Some(user), host));
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let is_name = |name: &str| {
            let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
            is_plain && !name.is_empty() && !name.starts_with('-')
        };
        if user.is_none_or(is_name) && (is_name(host) || host.parse::<Ipv6Addr>().is_ok()) {
            return Ok(Destination { user: user.map(str::to_owned), host: host.to_owned() });
        }
        let text = shorten(text);
        Err(UsageError(format!("'{text}' is not a host: give HOST or USER@HOST, and set ports in ~/.ssh/config")))
    }

    /// The host without the user.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The host's IP addresses. A name that does not resolve may be an alias from the SSH configuration.
    pub fn resolve(&self) -> Vec<IpAddr> {
        let addresses = ip::resolve(&self.host);
        if !addresses.is_empty() {
            return addresses;
        }
        let printed = Command::new("ssh").args(["-G", "--", &self.host]).output();
        let settings = printed.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        let name = settings.lines().find_map(|line| line.strip_prefix("hostname "));
        name.filter(|name| *name != self.host).map(ip::resolve).unwrap_or_default()
    }

    /// Runs a shell command there. `input` must fit into a pipe's buffer.
    pub fn run(&self, command: &str, input: &[u8]) -> io::Result<Finished> {
        let mut ssh = Command::new("ssh");
        ssh.args(OPTIONS).args(self.user.iter().flat_map(|user| ["-l", user.as_str()]));
        ssh.args(["--", &self.host, command]);
        let mut child = ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // This fails only if ssh has ended already, and then its own message says why.
            stdin.write_all(input).ok();
        }
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let (stdout, stderr) = std::thread::scope(|scope| {
            let errors = scope.spawn(|| read_text(stderr));
            (read_text(stdout), errors.join().unwrap_or_default())
        });
        Ok(Finished { code: child.wait()?.code(), stdout, stderr })
    }
}

/// Reads up to the limit, and closes the pipe.
fn read_text(pipe: Option<impl Read>) -> String {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_MAX_BYTES).read_to_end(&mut bytes).ok();
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
