//! What a failed event prints. A seed does not fix the timing, so the failure may never be seen again.

use super::volume::Volume;
use brickfs_tests::case::say;
use brickfs_tests::run::shell;

/// The lines that are shown of each node's log. The harness adds the last ones.
const LOG_LINES: usize = 400;
const REPORTS: [(&str, &[&str]); 6] = [
    ("volume status", &[]),
    ("volume status", &["-o", "json"]),
    ("volume jobs", &[]),
    ("volume scrub", &["status"]),
    ("snapshot list", &[]),
    ("volume heal", &["check"]),
];

/// How many lines each node had logged when an event began.
pub struct Diagnosis(Vec<usize>);

impl Diagnosis {
    pub fn begin(volume: &Volume) -> Diagnosis {
        let nodes = &volume.site.nodes;
        Diagnosis(nodes.numbers().map(|node| nodes.log(node).lines().count()).collect())
    }

    /// The commands come last, because they can hang.
    pub fn print(&self, volume: &Volume, error: &anyhow::Error) {
        let show = |title: &str, text: anyhow::Result<String>| {
            say(&format!("--- {title}\n{}", text.unwrap_or_else(|error| format!("{error:#}"))));
        };
        say(&format!("FAILED: {error:#}"));
        for (node, before) in (1..).zip(&self.0) {
            say(&format!("--- node {node} since the event began"));
            volume.site.nodes.log(node).lines().skip(*before).take(LOG_LINES).for_each(say);
        }
        let machine = r#"date -u; cat /proc/loadavg; df -T "$1"/disk-*/; dmesg -T | tail -n 30"#;
        show("the machine", shell(machine, &[&volume.site.dir]).map(|ran| ran.stdout));
        for (command, args) in REPORTS {
            show(&format!("{command} {}", args.join(" ")), volume.run(command, args));
        }
    }
}
