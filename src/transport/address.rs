//! IP addresses as templates write them.

use std::net::SocketAddr;

/// Adds the brackets that an IPv6 `address:port` lacks, or removes those around an IPv4 address. Returns any other
/// text unchanged.
///
/// A template such as `$(POD_IP):7001` cannot know the address family. The port follows the last colon.
pub(super) fn normalize(text: &str) -> String {
    let Some((host, port)) = text.rsplit_once(':') else { return text.to_owned() };
    let in_brackets = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let corrected = match in_brackets {
        Some(inner) => format!("{inner}:{port}"),
        None => format!("[{host}]:{port}"),
    };
    if corrected.parse::<SocketAddr>().is_ok() { corrected } else { text.to_owned() }
}
