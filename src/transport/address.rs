//! IP addresses as templates write them.

use std::net::SocketAddr;

/// Adds the brackets that an IPv6 `address:port` lacks, or removes those around an IPv4 address. Returns any other
/// text unchanged.
///
/// A template such as `$(POD_IP):7001` cannot know the address family. The port follows the last colon.
pub(super) fn normalize(text: &str) -> String {
    let corrected = text.rsplit_once(':').map(|(host, port)| {
        match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(inner) => format!("{inner}:{port}"),
            None => format!("[{host}]:{port}"),
        }
    });
    corrected.filter(|corrected| corrected.parse::<SocketAddr>().is_ok()).unwrap_or_else(|| text.to_owned())
}
