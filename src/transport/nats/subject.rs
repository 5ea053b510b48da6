//! The NATS subjects of a scope.
//!
//! ```text
//! <prefix>.<scope>.presence                       heartbeats; every node subscribes
//! <prefix>.<scope>.name.<node>                    the live holder of the name subscribes
//! <prefix>.<scope>.node.<node>.<instance>.<lane>  traffic for one instance; lane: control, data or bulk
//! ```
//!
//! Scope and node names may be any UTF-8, but subject tokens may not. A name of up to 64 ASCII letters,
//! digits, `-` and `_` is used as it is; any other is replaced by its hash. A hash collision cannot mix up
//! traffic, because the subjects include the instance id and the link handshake compares the full names.

use async_nats::Subject;

use crate::transport::Lane;
use crate::types::NodeId;

/// The maximum length of a name that is used without hashing, in bytes.
const MAX_PLAIN: usize = 64;
/// The maximum prefix length in bytes. It keeps protocol lines below the server's limit of 4096 bytes.
pub(super) const MAX_PREFIX: usize = 256;

const REPLY_TOKEN: &str = "nobody-";

/// Extracts the connection id from a reply subject built on [`Subjects::reply_prefix`].
pub(super) fn connection_of_reply(subject: &str) -> Option<u64> {
    subject.rsplit('.').next()?.strip_prefix(REPLY_TOKEN)?.parse().ok()
}

/// The id by which other nodes address one run of a node. It is drawn at random at every start and, unlike
/// the incarnation, never changes during the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub(super) struct InstanceId(pub(super) u64);

/// Builds the subjects of one scope.
#[derive(Clone, Debug)]
pub(super) struct Subjects {
    base: String,
}

impl Subjects {
    pub(super) fn new(prefix: &str, scope: &str) -> Self {
        Self { base: format!("{prefix}.{}", token(scope)) }
    }

    pub(super) fn presence(&self) -> Subject {
        format!("{}.presence", self.base).into()
    }

    pub(super) fn name(&self, node: &NodeId) -> Subject {
        format!("{}.name.{}", self.base, token(node.as_str())).into()
    }

    /// Returns the wildcard for all traffic to one instance. A single subscription keeps each sender's
    /// messages in order across lanes.
    pub(super) fn everything_for(&self, node: &NodeId, instance: InstanceId) -> Subject {
        format!("{}.*", self.of(node, instance)).into()
    }

    /// Returns an instance's subjects, indexed by [`Lane::index`].
    pub(super) fn lanes(&self, node: &NodeId, instance: InstanceId) -> [Subject; 3] {
        let base = self.of(node, instance);
        Lane::ALL.map(|lane| {
            let lane = match lane {
                Lane::Control => "control",
                Lane::Data => "data",
                Lane::Bulk => "bulk",
            };
            format!("{base}.{lane}").into()
        })
    }

    /// Returns the prefix of an instance's reply subjects, to which a connection id is appended. The server
    /// replies there with "no responders" when a message's destination has no subscriber.
    pub(super) fn reply_prefix(&self, node: &NodeId, instance: InstanceId) -> String {
        format!("{}.{REPLY_TOKEN}", self.of(node, instance))
    }

    /// Returns the leading tokens of all subjects of one instance.
    fn of(&self, node: &NodeId, instance: InstanceId) -> String {
        format!("{}.node.{}.{:016x}", self.base, token(node.as_str()), instance.0)
    }
}

/// Turns a name into a valid subject token: the name itself if it is short and plain, and otherwise its hash.
fn token(name: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    if !name.is_empty() && name.len() <= MAX_PLAIN && name.bytes().all(plain) {
        return name.to_owned();
    }
    // A name that is used as it is never starts with `~`.
    format!("~{:032x}", xxhash_rust::xxh3::xxh3_128(name.as_bytes()))
}

/// Returns the rule that `prefix` violates, if any.
pub(super) fn prefix_error(prefix: &str) -> Option<&'static str> {
    if prefix.is_empty() || prefix.len() > MAX_PREFIX {
        return Some("expected 1 to 256 bytes");
    }
    if prefix.starts_with('$') || prefix.starts_with('_') {
        return Some("a leading `$` or `_` is reserved by NATS");
    }
    let fine = |token: &str| {
        !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'*' | b'>'))
    };
    if !prefix.split('.').all(fine) {
        return Some("expected tokens of printable ASCII without `*` or `>`, separated by single dots");
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn node(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    #[test]
    fn the_subjects_of_plain_names_can_be_read() {
        let subjects = Subjects::new("muster", "chat");
        assert_eq!(subjects.presence().as_str(), "muster.chat.presence");
        assert_eq!(subjects.name(&node("a-1")).as_str(), "muster.chat.name.a-1");
        let lanes = subjects.lanes(&node("a-1"), InstanceId(255));
        assert_eq!(lanes[0].as_str(), "muster.chat.node.a-1.00000000000000ff.control");
        assert_eq!(lanes[2].as_str(), "muster.chat.node.a-1.00000000000000ff.bulk");
        let reply = format!("{}17", subjects.reply_prefix(&node("a-1"), InstanceId(255)));
        assert_eq!(reply, "muster.chat.node.a-1.00000000000000ff.nobody-17");
        assert_eq!(connection_of_reply(&reply), Some(17));
        assert_eq!(connection_of_reply(lanes[0].as_str()), None);
    }

    #[test]
    fn names_that_only_look_alike_have_subjects_of_their_own() {
        let names =
            ["a.b", "a b", "a>b", "a*b", "a\nb", "ä", "a\u{308}", "~a", "A.B", &"x".repeat(65), "a_b"];
        let tokens: std::collections::BTreeSet<String> = names.iter().map(|name| token(name)).collect();
        assert_eq!(tokens.len(), names.len());
    }

    #[test]
    fn prefixes() {
        for fine in ["muster", "team.muster", "a-b.c_d", "~x"] {
            assert_eq!(prefix_error(fine), None, "{fine}");
        }
        let long = "x".repeat(257);
        for bad in ["", ".", "a.", ".a", "a..b", "a b", "a.*", "a.>", "$SYS", "_INBOX", "ä", "a\tb", &long] {
            assert!(prefix_error(bad).is_some(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn every_name_gives_a_valid_token(name in "\\PC{1,80}|[\\x00-\\x20.*>]{1,20}") {
            let token = token(&name);
            prop_assert!(token.len() <= MAX_PLAIN);
            prop_assert!(token.bytes().all(|b| b.is_ascii_graphic() && !matches!(b, b'.' | b'*' | b'>')));
            let subjects = Subjects::new("muster", &name);
            prop_assert!(subjects.everything_for(&NodeId::new(&name).unwrap(), InstanceId(1)).is_valid());
            prop_assert!(subjects.presence().is_valid());
        }
    }
}
