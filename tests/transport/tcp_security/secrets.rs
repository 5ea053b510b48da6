//! Secret files as editors and shells write them.

use super::*;

const CLEAN: &str = "0123456789abcdef0123456789abcdef";

fn from_file(name: &str, bytes: &[u8]) -> Secret {
    let path = std::env::temp_dir().join(format!("muster-{name}-{}", std::process::id()));
    std::fs::write(&path, bytes).unwrap();
    let secret = Secret::from_file(&path).unwrap();
    std::fs::remove_file(path).unwrap();
    secret
}

// Catches: invisible bytes that silently make a different secret, and a warning that reveals the secret.
#[test]
fn stray_bytes_in_a_secret_are_named() {
    let log = logs();
    from_file("stray", format!("{CLEAN}\r\n").as_bytes());
    from_file("stray", b" \xff\xfe random bytes are not text \0 ");
    assert_eq!(log.lines(&["WARN"]).len(), 0);
    let utf16 = format!("\u{feff}{CLEAN}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let forms: [(Vec<u8>, &str); 6] = [
        (format!("\u{feff}{CLEAN}\n").into(), "UTF-8 byte order mark"),
        (format!("{CLEAN} \r\n").into(), "trailing space"),
        (format!("\n{CLEAN}").into(), "leading whitespace"),
        (format!("\"{CLEAN}\"\n").into(), "quotes"),
        (format!("{CLEAN}\r\n{CLEAN}\r\n").into(), "Windows line endings"),
        (utf16, "UTF-16"),
    ];
    for (bytes, named) in forms {
        from_file("stray", &bytes);
        assert_eq!(log.lines(&["WARN", named, "muster-stray", "old.accept(clean)"]).len(), 1, "{named}");
    }
    Secret::new(format!("{CLEAN}\n")).unwrap();
    assert_eq!(log.lines(&["WARN", "trailing newline"]).len(), 1);
    assert_eq!(log.lines(&["89abcdef"]).len(), 0);
}

// Catches: trimming a secret that running peers use untrimmed, and advice that does not work.
#[tokio::test]
async fn stray_bytes_stay_part_of_the_secret_until_it_is_rotated() {
    let dirty = format!("\u{feff}{CLEAN} ");
    let (old, clean) = (from_file("rotation", format!("{dirty}\n").as_bytes()), Secret::new(CLEAN).unwrap());
    let steps =
        [Secret::new(dirty).unwrap(), old.clone().accept(clean.clone()), clean.clone().accept(old), clean];
    for pair in steps.windows(2) {
        let a = Node::start(tolerant_tcp("a").secret(pair[0].clone())).await;
        let b = Node::start(tolerant_tcp("b").secret(pair[1].clone()).seed(a.address())).await;
        b.until_linked(&["a"]).await;
    }
}
