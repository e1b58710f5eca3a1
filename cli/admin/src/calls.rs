//! The way to `brickd`: one unary call. A call whose reply was lost is sent again: a
//! change under the same command id, so that it runs once; the others may run twice.

use crate::door::Door;
use crate::notice;
use anyhow::{Context as _, bail};
use brickfs_cluster::admin::{AdminCall, AdminResult, RETRY_FOR};
use brickfs_cluster::heal_report::STILL_COMPARING;
use brickfs_common::versions::ADMIN_VERSIONS;
use brickfs_proto::v1::admin_client::AdminClient;
use brickfs_proto::v1::{AdminReply, AdminRequest};
use std::time::{Duration, Instant};
use tonic::Code;
use tonic::transport::Channel;

/// How long a call may take; opening a volume replays the logs of its bricks.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_EVERY: Duration = Duration::from_millis(100);
const REPLY_MAX_BYTES: usize = 16 << 20;

/// How long a node that joins or restores may be silent: it starts its services again as a member.
const JOIN_RETRY_FOR: Duration = Duration::from_secs(30);

/// The error for a call that `brickd` does not know.
pub const TOO_NEW: &str = "this command or option is newer than the running brickd: upgrade brickd and restart it";

/// Sends a call and waits for its answer.
pub fn call(to: impl Into<Door>, call: &AdminCall) -> anyhow::Result<AdminResult> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let door = to.into();
    loop {
        // brickd holds each such call for a while, which paces this loop.
        match runtime.block_on(send(&door, call)) {
            Err(error) if error.to_string().starts_with(STILL_COMPARING) => {
                notice::report(error.to_string().split(':').next().unwrap_or(STILL_COMPARING));
            }
            result => return result,
        }
    }
}

/// Sends a call once, for those who look again anyway. A node that is paused takes connections and says nothing:
/// it fails after `within`.
pub async fn ask_once(door: &Door, call: &AdminCall, within: Duration) -> anyhow::Result<AdminResult> {
    let request = request_of(call, Vec::new())?;
    let asked = async {
        let mut client = connect(door).await?;
        match client.run(request).await {
            Ok(reply) => read_reply(reply.into_inner()),
            Err(status) => bail!("the connection to brickd was lost: {}", status.message()),
        }
    };
    match tokio::time::timeout(within, asked).await {
        Ok(result) => result,
        Err(_) => bail!("brickd at {door} did not answer within {} ms", within.as_millis()),
    }
}

/// The error for an answer that does not fit the call.
pub fn unexpected(result: &AdminResult) -> anyhow::Error {
    anyhow::anyhow!("brickd sent an unexpected reply: {result:?}")
}

async fn send(door: &Door, call: &AdminCall) -> anyhow::Result<AdminResult> {
    let command_id = if call.is_change() { rand::random::<[u8; 16]>().to_vec() } else { Vec::new() };
    let request = request_of(call, command_id)?;
    let started = Instant::now();
    let mut is_sent = false;
    loop {
        let lost = match connect(door).await {
            Ok(mut client) => {
                is_sent = true;
                match client.run(request.clone()).await {
                    Ok(reply) => match read_reply(reply.into_inner())? {
                        result if is_finished(&result) => return Ok(result),
                        _ => anyhow::anyhow!("the node does not answer as a member yet; see 'brickctl cluster status'"),
                    },
                    Err(status) => match door.refusal(&status) {
                        Some(refusal) => bail!("{refusal}"),
                        None if is_lost(call, status.code()) => {
                            anyhow::anyhow!("the connection to brickd was lost: {}", status.message())
                        }
                        None => bail!("{}", describe_refusal(status.message())),
                    },
                }
            }
            Err(error) if !is_sent => return Err(error),
            Err(error) => error,
        };
        if started.elapsed() > retry_for(call) {
            return Err(
                lost.context("no reply arrived, so it is unknown whether the command ran: check before trying again")
            );
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

/// A `brickd` of an earlier release refuses a new call with its JSON parser's error, which lists every call that it has.
fn describe_refusal(message: &str) -> &str {
    match message.starts_with("not an admin call: unknown ") {
        true => TOO_NEW,
        false => message,
    }
}

/// Whether a failed call says that its reply was lost. `brickd` answers with a refusal, not with such a code. A join or
/// a restore that succeeded ends its own connection, at any stage of the reply: sent again, it is told that it is done.
fn is_lost(call: &AdminCall, code: Code) -> bool {
    let is_lost = matches!(code, Code::Unavailable | Code::Unknown | Code::Cancelled);
    is_lost || starts_anew(call) && code == Code::Internal
}

/// A node that has just joined or restored starts its services again, and does not know its cluster until then.
fn is_finished(result: &AdminResult) -> bool {
    match result {
        AdminResult::Joined(joined) => !joined.nodes.is_empty(),
        AdminResult::Restored(restored) => restored.is_done,
        _ => true,
    }
}

fn retry_for(call: &AdminCall) -> Duration {
    if starts_anew(call) { JOIN_RETRY_FOR } else { RETRY_FOR }
}

/// Whether the node starts its services again when the call has succeeded.
fn starts_anew(call: &AdminCall) -> bool {
    matches!(call, AdminCall::PeerJoin { .. } | AdminCall::ClusterRestore { .. })
}

fn request_of(call: &AdminCall, command_id: Vec<u8>) -> anyhow::Result<AdminRequest> {
    let json = serde_json::to_vec(call)?;
    let (version, version_max) = (ADMIN_VERSIONS.min, ADMIN_VERSIONS.max);
    Ok(AdminRequest { version, version_max, command_id: command_id.into(), json: json.into() })
}

async fn connect(door: &Door) -> anyhow::Result<AdminClient<Channel>> {
    Ok(AdminClient::new(door.open(CALL_TIMEOUT).await?).max_decoding_message_size(REPLY_MAX_BYTES))
}

fn read_reply(reply: AdminReply) -> anyhow::Result<AdminResult> {
    if !reply.ok {
        bail!("{}", reply.error);
    }
    serde_json::from_slice(&reply.json)
        .context("cannot decode the reply from brickd: use the same release of brickctl and brickd")
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_cluster::admin::Joined;
    use brickfs_cluster::secret_text::SecretText;
    use brickfs_common::ids::ClusterId;

    #[test]
    fn a_call_that_brickd_does_not_know_asks_for_an_upgrade() {
        let unknown = serde_json::from_str::<AdminCall>(r#"{"volume_fly":{}}"#).unwrap_err();
        assert!(describe_refusal(&format!("not an admin call: {unknown}")).contains("upgrade brickd"));
        assert_eq!(describe_refusal("a command id has 16 bytes"), "a command id has 16 bytes");
    }

    #[test]
    fn a_join_is_sent_again_however_its_connection_ended() {
        let join = AdminCall::PeerJoin { address: None, token: SecretText("t".to_owned()) };
        let list = AdminCall::PeerList {};
        assert!(is_lost(&join, Code::Internal) && !is_lost(&list, Code::Internal));
        assert!(is_lost(&list, Code::Unavailable) && !is_lost(&join, Code::DeadlineExceeded));
        assert!(retry_for(&join) > retry_for(&list));
        let joined = |nodes: &[&str]| Joined {
            cluster: ClusterId([1; 16]),
            name: "node-2".to_owned(),
            nodes: nodes.iter().map(|name| (*name).to_owned()).collect(),
        };
        assert!(!is_finished(&AdminResult::Joined(joined(&[]))), "it does not know its cluster yet");
        assert!(is_finished(&AdminResult::Joined(joined(&["node-1"]))) && is_finished(&AdminResult::Done {}));
    }
}
