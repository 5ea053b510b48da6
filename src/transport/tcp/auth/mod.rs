//! Mutual authentication by challenge-response, as a sans-IO state machine.
//!
//! ```text
//!   dialler                                     acceptor
//!   preamble{node, scope, nonce, mode} ───────▶           validates it; has sent nothing so far
//!             ◀─────── preamble{node, scope, nonce, mode}
//!   validates it; proof ──────────────────────▶           verifies it: the dialler is authenticated
//!             ◀─────────────────────────── proof
//!   verifies it: the acceptor is authenticated; records follow
//! ```
//!
//! A proof is an HMAC-SHA-256, keyed with the secret, over:
//!
//! * the prover's role, so that it cannot be reflected back to its sender;
//! * both preambles as sent, including both nonces, so that it cannot be replayed on another connection and
//!   neither preamble can be altered;
//! * under TLS, keying material exported from the TLS session (channel binding), so that it cannot be relayed
//!   by a proxy that terminates TLS.
//!
//! The dialler proves first, so an unauthenticated peer that connects obtains no proof for an offline
//! guessing attack. Without a secret the proofs are empty; under TLS the certificates then authenticate the
//! nodes.

mod secret;

use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use subtle::ConstantTimeEq;

use super::preamble::{self, Foreign, HandshakeMessage, Mode, Preamble, PreambleBody};
use crate::types::NodeId;

pub use secret::{Secret, SecretError};

/// The reason why a connection was refused. See [`TcpStats::refused`](super::TcpStats::refused).
///
/// A refusal that the peer reports is counted under the peer's cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum RefusalCause {
    /// The peer belongs to another scope.
    Scope,
    /// The peer uses another version of the TCP transport's protocol.
    Version,
    /// The node dialled itself. This is harmless, and expected if one of the seeds leads to this node. The
    /// repeated dials of such a seed are not counted.
    Itself,
    /// The peer has the same name as this node.
    SameName,
    /// The two ends disagree on the use of TLS or of a secret.
    Mode,
    /// The proof of the secret was wrong.
    Secret,
    /// A certificate was from an untrusted authority, outside its validity period, or not valid for this use.
    Certificate,
    /// A certificate did not name the node that presented it.
    CertificateName,
    /// TLS failed for another reason.
    Tls,
    /// The peer is an HTTP client or server.
    Http,
    /// The peer speaks TLS, but this node does not.
    TlsForeign,
    /// The peer sent a malformed message or speaks an unknown protocol.
    Malformed,
    /// A handshake message exceeded the size limit.
    TooLarge,
    /// The connection closed during the handshake, as with a port scanner or a health check.
    Closed,
    /// The handshake timed out.
    Deadline,
    /// A limit on pending handshakes or on connections was reached. See [`TcpLimits`](super::TcpLimits).
    TooMany,
    /// The link-layer handshake failed, for example on different ring parameters, another protocol version or
    /// a duplicate node name.
    Link,
    /// The link-layer hello named a different node than the preamble. This release counts that case as
    /// [`Link`](Self::Link).
    OtherNode,
    /// The peer reported a cause that this release does not know.
    Other,
}

impl RefusalCause {
    /// All causes, in declaration order.
    pub const ALL: [RefusalCause; 19] = [
        RefusalCause::Scope,
        RefusalCause::Version,
        RefusalCause::Itself,
        RefusalCause::SameName,
        RefusalCause::Mode,
        RefusalCause::Secret,
        RefusalCause::Certificate,
        RefusalCause::CertificateName,
        RefusalCause::Tls,
        RefusalCause::Http,
        RefusalCause::TlsForeign,
        RefusalCause::Malformed,
        RefusalCause::TooLarge,
        RefusalCause::Closed,
        RefusalCause::Deadline,
        RefusalCause::TooMany,
        RefusalCause::Link,
        RefusalCause::OtherNode,
        RefusalCause::Other,
    ];

    /// Returns the index of this cause in [`RefusalCause::ALL`].
    pub const fn index(self) -> usize {
        self as usize
    }

    /// Returns a short snake-case name, suitable as a metric label.
    pub const fn name(self) -> &'static str {
        match self {
            RefusalCause::Scope => "scope",
            RefusalCause::Version => "version",
            RefusalCause::Itself => "itself",
            RefusalCause::SameName => "same_name",
            RefusalCause::Mode => "mode",
            RefusalCause::Secret => "secret",
            RefusalCause::Certificate => "certificate",
            RefusalCause::CertificateName => "certificate_name",
            RefusalCause::Tls => "tls",
            RefusalCause::Http => "http",
            RefusalCause::TlsForeign => "tls_foreign",
            RefusalCause::Malformed => "malformed",
            RefusalCause::TooLarge => "too_large",
            RefusalCause::Closed => "closed",
            RefusalCause::Deadline => "deadline",
            RefusalCause::TooMany => "too_many",
            RefusalCause::Link => "link",
            RefusalCause::OtherNode => "other_node",
            RefusalCause::Other => "other",
        }
    }

    /// Encodes the cause as its index, and `Other` as 255. Existing numbers are part of the wire format, so a
    /// new cause needs an unused one.
    pub(crate) fn to_wire(self) -> u8 {
        match self {
            RefusalCause::Other => u8::MAX,
            cause => cause.index() as u8,
        }
    }

    pub(crate) fn from_wire(number: u8) -> Self {
        Self::ALL.get(usize::from(number)).copied().unwrap_or(RefusalCause::Other)
    }
}

impl fmt::Display for RefusalCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The detailed reason for a failed handshake. Names may come from unauthenticated peers, so the messages
/// print them escaped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Reject {
    #[error("node {node:?} of scope {theirs:?} was refused by a node of scope {ours:?}")]
    Scope { node: NodeId, theirs: String, ours: String },
    #[error("version {theirs} of the TCP transport was refused by a node of version {ours}")]
    Version { theirs: u8, ours: u8 },
    #[error("the node has dialled itself")]
    Itself,
    #[error(
        "two live nodes are named {node:?}: one at {theirs:?} was refused by one at {ours:?}; \
         node names must be unique"
    )]
    SameName { node: NodeId, theirs: String, ours: String },
    #[error("node {node:?}, which uses {theirs}, was refused by node {us:?}, which uses {ours}")]
    Mode { node: NodeId, theirs: Mode, us: NodeId, ours: Mode },
    /// A plaintext preamble arrived on a TLS port. It is not parsed, so the node's name is unknown.
    #[error("a connection without TLS was refused by a node that uses TLS")]
    PlainForTls,
    #[error("node {node:?} at {address:?} did not prove the secret that node {us:?} uses")]
    Secret { node: NodeId, address: String, us: NodeId },
    #[error("the certificate of node {node:?} names {names}, not {expected}")]
    CertificateName { node: NodeId, names: String, expected: String },
    /// A certificate was not trusted. The text gives the relevant values of both sides.
    #[error("{reason}")]
    Certificate { reason: String },
    #[error("TLS failed: {reason}")]
    Tls { reason: String },
    #[error("the other end speaks {what}")]
    Foreign { what: Foreign },
    #[error("the other end sent {what}")]
    Malformed { what: &'static str },
    #[error("a handshake message of {length} bytes was sent; {max} are allowed")]
    TooLarge { length: usize, max: usize },
    /// The peer sent a refusal.
    #[error("refused by the other end: {reason}")]
    Refused { cause: RefusalCause, reason: String },
    #[error("the connection ended during the handshake")]
    Closed,
    #[error("the handshake timed out")]
    Deadline,
}

impl Reject {
    /// Returns the cause under which this failure is counted.
    pub(crate) fn cause(&self) -> RefusalCause {
        match self {
            Reject::Scope { .. } => RefusalCause::Scope,
            Reject::Version { .. } => RefusalCause::Version,
            Reject::Itself => RefusalCause::Itself,
            Reject::SameName { .. } => RefusalCause::SameName,
            Reject::Mode { .. } | Reject::PlainForTls => RefusalCause::Mode,
            Reject::Secret { .. } => RefusalCause::Secret,
            Reject::CertificateName { .. } => RefusalCause::CertificateName,
            Reject::Certificate { .. } => RefusalCause::Certificate,
            Reject::Tls { .. } => RefusalCause::Tls,
            Reject::Foreign { what: Foreign::Http } => RefusalCause::Http,
            Reject::Foreign { what: Foreign::Tls } => RefusalCause::TlsForeign,
            Reject::Foreign { what: Foreign::Unknown } | Reject::Malformed { .. } => RefusalCause::Malformed,
            Reject::TooLarge { .. } => RefusalCause::TooLarge,
            Reject::Refused { cause, .. } => *cause,
            Reject::Closed => RefusalCause::Closed,
            Reject::Deadline => RefusalCause::Deadline,
        }
    }

    /// Returns the name that the refused node claimed, if the error has one.
    pub(crate) fn node(&self) -> Option<&NodeId> {
        match self {
            Reject::Scope { node, .. }
            | Reject::SameName { node, .. }
            | Reject::Mode { node, .. }
            | Reject::Secret { node, .. }
            | Reject::CertificateName { node, .. } => Some(node),
            Reject::Version { .. }
            | Reject::Itself
            | Reject::PlainForTls
            | Reject::Certificate { .. }
            | Reject::Tls { .. }
            | Reject::Foreign { .. }
            | Reject::Malformed { .. }
            | Reject::TooLarge { .. }
            | Reject::Refused { .. }
            | Reject::Closed
            | Reject::Deadline => None,
        }
    }

    /// Whether to send the peer a refusal ([`Reject::encode`]) before closing. This is true only if the peer
    /// speaks this protocol and did not refuse first.
    pub(crate) fn should_notify_peer(&self) -> bool {
        match self {
            Reject::Scope { .. }
            | Reject::Version { .. }
            | Reject::Itself
            | Reject::SameName { .. }
            | Reject::Mode { .. }
            | Reject::PlainForTls
            | Reject::Secret { .. }
            | Reject::CertificateName { .. } => true,
            Reject::Certificate { .. }
            | Reject::Tls { .. }
            | Reject::Foreign { .. }
            | Reject::Malformed { .. }
            | Reject::TooLarge { .. }
            | Reject::Refused { .. }
            | Reject::Closed
            | Reject::Deadline => false,
        }
    }

    /// Encodes the refusal message for the peer.
    pub(crate) fn encode(&self) -> Bytes {
        preamble::encode_refused(self.cause(), &self.to_string())
    }
}

/// This node's side of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Dialer,
    Acceptor,
}

impl Role {
    /// Returns the prefix of this role's HMAC input. It differs by role, so that a proof cannot be reflected.
    fn label(self) -> &'static [u8] {
        match self {
            Role::Dialer => b"muster-router tcp proof of the dialler\0",
            Role::Acceptor => b"muster-router tcp proof of the acceptor\0",
        }
    }

    fn other(self) -> Self {
        match self {
            Role::Dialer => Role::Acceptor,
            Role::Acceptor => Role::Dialer,
        }
    }
}

/// The results of the TLS handshake that authentication needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TlsPeer {
    /// Keying material exported from the TLS session, known only to its two ends.
    pub(crate) binding: [u8; 32],
    pub(crate) identity: Identity,
}

/// The node names that a certificate entitles its holder to use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Identity {
    /// The `nodes` that the certificate names. `names` lists all its names, for error messages.
    Nodes { nodes: Vec<String>, names: String },
    /// Any name, because the certificate has the identity that all nodes share.
    AnyNode,
    /// No name, because the certificate lacks the identity that all nodes share.
    NotShared { names: String, expected: String },
}

/// The caller's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Write these bytes, then call again.
    Send(Bytes),
    /// Read more bytes, then call again.
    NeedMore,
    /// The peer is authenticated. The remaining input consists of records.
    Done { peer: Preamble },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    /// The dialler has not sent its preamble yet.
    Begin,
    AwaitPreamble,
    AwaitProof,
    /// The peer's proof is verified.
    Finished,
    Failed(Reject),
}

/// The handshake of one connection. Call [`Handshake::handle`] until it returns [`Step::Done`] or an error.
/// The caller enforces the timeout.
pub(crate) struct Handshake {
    role: Role,
    ours: PreambleBody,
    secret: Option<Secret>,
    tls: Option<TlsPeer>,
    state: State,
    peer: Option<PreambleBody>,
    /// The raw preambles of the dialler and the acceptor, in that order, which is the order of sending.
    transcript: Vec<Bytes>,
    /// The secret that the peer proved. The acceptor uses it for its own proof, which allows secret rotation.
    proved: Option<Arc<[u8]>>,
}

impl fmt::Debug for Handshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handshake")
            .field("role", &self.role)
            .field("ours", &self.ours.preamble)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}

impl Handshake {
    /// Creates a handshake. `nonce` must be random and never reused.
    pub(crate) fn new(role: Role, ours: Preamble, secret: Option<&Secret>, nonce: [u8; 32]) -> Self {
        let mode = Mode { secret: secret.is_some(), tls: false };
        let state = match role {
            Role::Dialer => State::Begin,
            Role::Acceptor => State::AwaitPreamble,
        };
        Self {
            role,
            ours: PreambleBody { preamble: ours, nonce, mode },
            secret: secret.cloned(),
            tls: None,
            state,
            peer: None,
            transcript: Vec::new(),
            proved: None,
        }
    }

    /// Marks the connection as TLS: the peer's certificate must name the node in its preamble, and the proofs
    /// are bound to this TLS session.
    pub(crate) fn over_tls(mut self, peer: TlsPeer) -> Self {
        self.ours.mode.tls = true;
        self.tls = Some(peer);
        self
    }

    /// Returns the identity in the peer's preamble, once received. It is unverified until the handshake is
    /// done.
    pub(crate) fn claimed(&self) -> Option<&Preamble> {
        self.peer.as_ref().map(|opening| &opening.preamble)
    }

    /// Consumes at most one message from the front of `bytes`, and returns the next action.
    ///
    /// # Errors
    /// Returns a [`Reject`], and the same one on every later call. The caller must close the connection,
    /// after writing [`Reject::encode`] if [`Reject::should_notify_peer`] is true.
    pub(crate) fn handle(&mut self, bytes: &mut BytesMut) -> Result<Step, Reject> {
        let step = self.step(bytes);
        if let Err(reject) = &step {
            self.state = State::Failed(reject.clone());
        }
        step
    }

    fn step(&mut self, bytes: &mut BytesMut) -> Result<Step, Reject> {
        match (&self.state, self.role) {
            (State::Begin, _) => {
                self.state = State::AwaitPreamble;
                self.send_preamble()
            }
            (State::AwaitPreamble, _) => match preamble::take(bytes)? {
                None => Ok(Step::NeedMore),
                Some(HandshakeMessage::Preamble(theirs, raw)) => self.handle_preamble(*theirs, raw),
                Some(message) => Err(unexpected(message)),
            },
            (State::AwaitProof, role) => match preamble::take(bytes)? {
                None => Ok(Step::NeedMore),
                Some(HandshakeMessage::Proof(proof)) => {
                    self.check_proof(&proof)?;
                    self.state = State::Finished;
                    match role {
                        Role::Dialer => self.done(),
                        Role::Acceptor => Ok(Step::Send(self.prove())),
                    }
                }
                Some(message) => Err(unexpected(message)),
            },
            (State::Finished, _) => self.done(),
            (State::Failed(reject), _) => Err(reject.clone()),
        }
    }

    fn send_preamble(&mut self) -> Result<Step, Reject> {
        let bytes = preamble::encode_preamble(&self.ours)?;
        self.transcript.push(bytes.clone());
        Ok(Step::Send(bytes))
    }

    /// Validates the peer's preamble, and replies with a proof (dialler) or a preamble (acceptor).
    fn handle_preamble(&mut self, theirs: PreambleBody, raw: Bytes) -> Result<Step, Reject> {
        self.transcript.push(raw);
        let checked = self.check(&theirs);
        self.peer = Some(theirs);
        checked?;
        self.state = State::AwaitProof;
        match self.role {
            Role::Dialer => Ok(Step::Send(self.prove())),
            Role::Acceptor => self.send_preamble(),
        }
    }

    /// Checks that the peer is another node of the same scope, uses the same authentication and, under TLS, has a
    /// certificate for the name that it claims.
    fn check(&self, theirs: &PreambleBody) -> Result<(), Reject> {
        let them = &theirs.preamble;
        let us = &self.ours.preamble;
        if theirs.nonce == self.ours.nonce {
            return Err(Reject::Malformed { what: "our own preamble" });
        }
        if them.instance == us.instance && them.node == us.node {
            return Err(Reject::Itself);
        }
        if them.scope != us.scope {
            return Err(Reject::Scope {
                node: them.node.clone(),
                theirs: them.scope.clone(),
                ours: us.scope.clone(),
            });
        }
        if them.node == us.node {
            return Err(Reject::SameName {
                node: us.node.clone(),
                theirs: them.advertise.clone(),
                ours: us.advertise.clone(),
            });
        }
        if theirs.mode != self.ours.mode {
            return Err(Reject::Mode {
                node: them.node.clone(),
                theirs: theirs.mode,
                us: us.node.clone(),
                ours: self.ours.mode,
            });
        }
        let (names, expected) = match self.tls.as_ref().map(|tls| &tls.identity) {
            Some(Identity::Nodes { nodes, names })
                if !nodes.iter().any(|name| name == them.node.as_str()) =>
            {
                (names.clone(), "that node".to_owned())
            }
            Some(Identity::NotShared { names, expected }) => {
                (names.clone(), format!("the shared identity {expected}"))
            }
            Some(Identity::Nodes { .. } | Identity::AnyNode) | None => return Ok(()),
        };
        Err(Reject::CertificateName { node: them.node.clone(), names, expected })
    }

    /// Computes the HMAC by which the end in `role` proves `secret` on this connection.
    fn mac(&self, secret: &[u8], role: Role) -> Option<Hmac<Sha256>> {
        // cannot fail: HMAC accepts keys of any length
        let mut mac = <Hmac<Sha256> as KeyInit>::new_from_slice(secret).ok()?;
        mac.update(role.label());
        for raw in &self.transcript {
            mac.update(&(raw.len() as u64).to_le_bytes());
            mac.update(raw);
        }
        match &self.tls {
            Some(tls) => {
                mac.update(&[1]);
                mac.update(&tls.binding);
            }
            None => mac.update(&[0]),
        }
        Some(mac)
    }

    /// Encodes this node's proof, which is empty without a secret. The acceptor uses the secret that the dialler
    /// proved.
    fn prove(&self) -> Bytes {
        let secret = self.secret.as_ref().map(|secret| self.proved.as_ref().unwrap_or(&secret.bytes));
        match secret.and_then(|secret| self.mac(secret, self.role)) {
            Some(mac) => preamble::encode_proof(&mac.finalize().into_bytes()),
            None => preamble::encode_proof(&[]),
        }
    }

    /// Verifies the peer's proof in constant time, and records which of the accepted secrets it proves.
    fn check_proof(&mut self, proof: &[u8]) -> Result<(), Reject> {
        let Some(secret) = &self.secret else {
            return match proof {
                [] => Ok(()),
                _ => Err(Reject::Malformed { what: "a proof although no secret is in use" }),
            };
        };
        // the acceptor answers with the secret that the dialler proved, so the dialler needs no alternatives
        let alternatives = match self.role {
            Role::Dialer => [].as_slice(),
            Role::Acceptor => secret.alternatives.as_slice(),
        };
        for candidate in std::iter::once(&secret.bytes).chain(alternatives) {
            let Some(mac) = self.mac(candidate, self.role.other()) else { continue };
            if bool::from(mac.finalize().into_bytes().as_slice().ct_eq(proof)) {
                self.proved = Some(candidate.clone());
                return Ok(());
            }
        }
        let us = self.ours.preamble.node.clone();
        let (node, address) = match self.claimed() {
            Some(peer) => (peer.node.clone(), peer.advertise.clone()),
            None => (NodeId::placeholder(), String::new()),
        };
        Err(Reject::Secret { node, address, us })
    }

    fn done(&self) -> Result<Step, Reject> {
        match self.claimed() {
            Some(peer) => Ok(Step::Done { peer: peer.clone() }),
            None => Err(Reject::Malformed { what: "no preamble" }),
        }
    }
}

/// Formats up to four of a certificate's names for an error message.
pub(crate) fn format_names(names: &[String]) -> String {
    match names {
        [] => "no node".into(),
        names => {
            let shown: Vec<String> = names.iter().take(4).map(|name| format!("{name:?}")).collect();
            let more = if names.len() > shown.len() { ", .." } else { "" };
            format!("{}{more}", shown.join(", "))
        }
    }
}

/// Returns the error for a message other than the awaited one: the peer's refusal, or a protocol violation.
fn unexpected(message: HandshakeMessage) -> Reject {
    match message {
        HandshakeMessage::Refused { cause: RefusalCause::Itself, .. } => Reject::Itself,
        HandshakeMessage::Refused { cause, reason } => Reject::Refused { cause, reason },
        HandshakeMessage::Preamble(..) => Reject::Malformed { what: "a second preamble" },
        HandshakeMessage::Proof(_) => Reject::Malformed { what: "a proof before its preamble" },
    }
}

#[cfg(test)]
mod tests;
