//! Certificate files as people and tools produce them, shared identities, renewal and providers.

use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use super::*;

/// A temporary directory that is removed on drop.
struct Directory(PathBuf);

impl Directory {
    fn new(test: &str) -> Self {
        let path = std::env::temp_dir().join(format!("muster-{test}-{}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    fn write(&self, names: [&str; 3], ca: &Authority, (cert, key): (String, String)) -> &Path {
        for (name, text) in names.into_iter().zip([ca.pem(), cert, key]) {
            std::fs::write(self.0.join(name), text).unwrap();
        }
        &self.0
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

const KUBERNETES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];

fn with_name(ca: &Authority, name: SanType) -> (String, String) {
    leaf(ca, |params| params.subject_alt_names.push(name))
}

fn names(tls: &TlsOptions) -> Vec<String> {
    tls.shared.loaded.load().own.names.clone()
}

fn intermediate(root: &Authority, change: impl FnOnce(&mut CertificateParams)) -> Authority {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "intermediate");
    change(&mut params);
    CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), root).unwrap()
}

fn expire(params: &mut CertificateParams) {
    (params.not_before, params.not_after) = (date_time_ymd(2001, 1, 1), date_time_ymd(2002, 1, 1));
}

// Catches: a message with only the verifier's name for the error.
#[test]
fn an_authority_used_as_a_node_certificate_is_named_as_the_cause() {
    let ca = authority("cluster");
    let (cert, key) = leaf(&ca, |params| {
        params.subject_alt_names.push(dns("a"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    });
    let error = TlsOptions::from_pem(ca.pem(), cert, key).unwrap_err().to_string();
    assert!(error.contains("it is an authority's certificate (CA:TRUE)"), "{error}");
}

// Catches: refusing the file names of a Kubernetes secret, or preferring them to `ca.pem`, `cert.pem` and `key.pem`.
#[test]
fn a_directory_loads_under_each_usual_set_of_names() {
    let ca = authority("cluster");
    for files in
        [KUBERNETES, ["svid_bundle.pem", "svid.pem", "svid_key.pem"], ["ca.pem", "tls.crt", "tls.key"]]
    {
        let directory = Directory::new("layouts");
        let tls = TlsOptions::from_dir(directory.write(files, &ca, with_name(&ca, dns("a")))).unwrap();
        directory.write(files, &ca, with_name(&ca, dns("renewed")));
        tls.reload().unwrap();
        assert_eq!(names(&tls), ["renewed"]);
        let both = directory.write(["ca.pem", "cert.pem", "key.pem"], &ca, with_name(&ca, dns("pem")));
        assert_eq!(names(&TlsOptions::from_dir(both).unwrap()), ["pem"]);
    }
    let directory = Directory::new("layouts");
    let error = TlsOptions::from_dir(&directory.0).unwrap_err().to_string();
    assert!(error.contains("ca.pem, cert.pem, key.pem; or ca.crt, tls.crt, tls.key"), "{error}");
    directory.write(["other", "tls.crt", "tls.key"], &ca, with_name(&ca, dns("a")));
    let error = TlsOptions::from_dir(&directory.0).unwrap_err().to_string();
    assert!(error.contains("ca.crt could not be read"), "{error}");
    let [ca, cert, key] = ["other", "tls.crt", "tls.key"].map(|name| directory.0.join(name));
    assert_eq!(names(&TlsOptions::builder().load_files(ca, cert, key).unwrap()), ["a"]);
}

// Catches: PEM that is refused, or whose later certificates are skipped, because of how it was saved.
#[test]
fn pem_loads_however_it_was_saved() {
    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }
    type Save = fn(&str) -> Vec<u8>;
    let forms: [(&str, Save); 11] = [
        ("BOM", |pem| format!("\u{feff}{pem}").into()),
        ("a BOM in each part", |pem| pem.replace("-----BEGIN", "\u{feff}-----BEGIN").into()),
        ("CRLF", |pem| pem.replace('\n', "\r\n").into()),
        ("CR", |pem| pem.replace('\n', "\r").into()),
        ("UTF-16LE", |pem| utf16(&format!("\u{feff}{pem}"), u16::to_le_bytes)),
        ("UTF-16BE", |pem| utf16(&format!("\u{feff}{pem}"), u16::to_be_bytes)),
        ("indented", |pem| format!("  {}", pem.replace('\n', " \t\n  ")).into()),
        ("no final newlines", |pem| pem.replace("-----\n-----", "----------").trim().into()),
        ("spaces for newlines", |pem| pem.replace('\n', " ").into()),
        ("escaped", |pem| format!("{pem:?}\n").into()),
        ("Latin-1 attributes", |pem| {
            [&b"Bag Attributes\n  friendlyName: caf\xe9\n"[..], pem.as_bytes()].concat()
        }),
    ];
    let (other, root) = (authority("other"), authority("root"));
    let issuer = intermediate(&root, |_| {});
    let (cert, key) = with_name(&issuer, dns("a"));
    let (roots, chain) = (other.pem() + &root.pem(), cert + &issuer.pem());
    for (form, save) in forms {
        let tls = TlsOptions::from_pem(save(&roots), save(&chain), save(&key));
        let loaded = tls.unwrap_or_else(|error| panic!("{form}: {error}")).shared.loaded.load_full();
        assert_eq!((loaded.trusted.as_str(), loaded.key.cert.len()), ("CN=other; CN=root", 2), "{form}");
    }
}

// Catches: normalization that trusts an authority again after the operator has commented it out.
#[test]
fn an_authority_that_is_commented_out_stays_untrusted() {
    let (old, new) = (authority("old"), authority("new"));
    let (cert, key) = with_name(&new, dns("a"));
    for old in [format!("#{}", old.pem()), old.pem().lines().map(|line| format!("# {line}\n")).collect()] {
        let tls = TlsOptions::from_pem(old + &new.pem(), &cert, &key).unwrap();
        assert_eq!(tls.shared.loaded.load().trusted, "CN=new");
    }
}

// Catches: "no items found" for every unusable key, and errors that quote key material.
#[test]
fn an_unusable_key_or_certificate_is_diagnosed() {
    let ca = authority("cluster");
    let (cert, key) = with_name(&ca, dns("a"));
    let legacy = "KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n";
    let keys: [(Vec<u8>, &str); 10] = [
        (key.replace("PRIVATE", "ENCRYPTED PRIVATE").into(), "is encrypted"),
        (key.replace("PRIVATE", "EC PRIVATE").replacen("KEY-----\n", legacy, 1).into(), "is encrypted"),
        (key.replace("PRIVATE", "OPENSSH PRIVATE").into(), "is OPENSSH PRIVATE KEY"),
        (cert.clone().into(), "is CERTIFICATE"),
        (KeyPair::from_pem(&key).unwrap().serialize_der(), "DER"),
        (BASE64_STANDARD.encode(&key).into(), "base64-encoded PEM"),
        (key[..100].into(), "truncated"),
        (key.replacen("\nM", "\n?", 1).into(), "not valid base64"),
        (key.encode_utf16().flat_map(u16::to_le_bytes).collect(), "UTF-16 with a byte order mark"),
        ("\n".into(), "empty"),
    ];
    for (input, cause) in keys {
        let error = TlsOptions::from_pem(ca.pem(), &cert, input).unwrap_err().to_string();
        assert!(error.starts_with("key: ") && error.contains(cause), "{cause}: {error}");
        assert!(!error.contains(&key[40..60]), "{error}");
    }
    let error = TlsOptions::from_pem(ca.pem(), &key, &cert).unwrap_err().to_string();
    assert_eq!(error, "cert: no certificate found: the first PEM section is PRIVATE KEY");
}

// Catches: `Ok` from a load or a reload whose certificate every peer then refuses.
#[tokio::test]
async fn a_certificate_that_peers_would_refuse_fails_to_load_and_to_reload() {
    let root = authority("root");
    let issuer = intermediate(&root, |_| {});
    let only = |usage| {
        leaf(&root, |params| {
            (params.subject_alt_names, params.extended_key_usages) = (vec![dns("a")], vec![usage])
        })
    };
    let directory = Directory::new("unusable");
    let a = TlsOptions::from_dir(directory.write(KUBERNETES, &root, with_name(&root, dns("a")))).unwrap();
    let b = named_dns(&root, "b");
    let (without_issuer, its_key) = with_name(&issuer, dns("a"));
    for (unusable, cause) in [
        (only(ExtendedKeyUsagePurpose::ServerAuth), "lacks the extended key usage clientAuth"),
        (only(ExtendedKeyUsagePurpose::ClientAuth), "lacks the extended key usage serverAuth"),
        (with_name(&issuer, dns("a")), "missing intermediate"),
        ((without_issuer + &root.pem(), its_key), "missing intermediate"),
        (with_name(&authority("other"), dns("a")), "issued by \"CN=other\""),
    ] {
        let path = directory.write(KUBERNETES, &root, unusable);
        for error in [TlsOptions::from_dir(path).unwrap_err(), a.reload().unwrap_err()] {
            assert!(error.to_string().contains(cause), "{error}");
        }
        link(&a, &b).await;
    }
    let expired = intermediate(&root, expire);
    let (cert, key) = with_name(&expired, dns("a"));
    let error = a.replace_pem(root.pem(), cert + &expired.pem(), key).unwrap_err().to_string();
    assert!(error.contains("2002"), "{error}");
    // a complete chain works in either order
    let (cert, key) = with_name(&issuer, dns("a"));
    for chain in [cert.clone() + &issuer.pem(), root.pem() + &issuer.pem() + &cert] {
        a.replace_pem(root.pem(), chain, &key).unwrap();
        link(&a, &b).await;
    }
}

// Catches: refusing a node that trusts only its peers' authority, although its own chain is complete
#[tokio::test]
async fn a_complete_chain_needs_no_trust_in_its_own_root() {
    let (of_a, of_b) = (authority("of a"), authority("of b"));
    let [a, b] = [("a", &of_a, &of_b), ("b", &of_b, &of_a)].map(|(name, own, trusted)| {
        let (cert, key) = with_name(own, dns(name));
        TlsOptions::from_pem(trusted.pem(), cert + &own.pem(), key).unwrap()
    });
    link(&a, &b).await;
}

// Catches: refusing one certificate for all pods, accepting it without the opt-in, or admitting another
// workload of the same authority.
#[tokio::test]
async fn a_shared_identity_admits_its_holders_and_nobody_else() {
    let ca = authority("cluster");
    let spiffe = "spiffe://example.org/chat";
    for (name, rule) in [(dns("*.chat.svc"), "DNS:*.Chat.svc\n"), (uri(spiffe), spiffe)] {
        let (cert, key) = with_name(&ca, name);
        let node = NodeId::new("a").unwrap();
        let strict = TlsOptions::from_pem(ca.pem(), &cert, &key).unwrap();
        let error = strict.use_for(&node).unwrap_err().to_string();
        assert!(error.contains("shared_identity") && error.contains("chat"), "{error}");
        let builder = TlsOptions::builder().shared_identity("previous").shared_identity(rule);
        let shared = builder.clone().load_pem(ca.pem(), &cert, &key).unwrap();
        shared.use_for(&node).unwrap();
        link(&shared, &shared).await;
        refused(&shared, &strict, RefusalCause::CertificateName, &["chat"], &["chat"]).await;

        // `a` expects the shared identity of `b`, but has only its own name and another workload's identity
        let (cert, key) =
            leaf(&ca, |params| params.subject_alt_names = vec![dns("a"), uri("spiffe://example.org/chat2")]);
        let a = builder.clone().shared_identity("a").load_pem(ca.pem(), &cert, &key).unwrap();
        let values = ["chat2", "not the shared identity"];
        refused(&a, &shared, RefusalCause::CertificateName, &values, &values).await;
        assert!(matches!(builder.load_pem(ca.pem(), &cert, &key), Err(TlsError::Identity { .. })));
        assert!(matches!(shared.replace_pem(ca.pem(), &cert, &key), Err(TlsError::Identity { .. })));
    }
}

// Catches: renewed files that need a restart, a broken renewal that replaces working certificates, and file
// I/O for every connection.
#[tokio::test(start_paused = true)]
async fn renewed_files_are_picked_up() {
    let ca = authority("cluster");
    let directory = Directory::new("renewal");
    let path = directory.write(KUBERNETES, &ca, with_name(&ca, dns("first")));
    let manual = TlsOptions::from_dir(path).unwrap();
    let auto = TlsOptions::builder().auto_reload().load_dir(path).unwrap();
    directory.write(KUBERNETES, &ca, with_name(&ca, dns("second")));
    assert_eq!(auto.current().await.own.names, ["second"]);
    assert_eq!(manual.current().await.own.names, ["first"]);
    directory.write(KUBERNETES, &ca, ("half written".into(), String::new()));
    tokio::time::advance(RELOAD_INTERVAL).await;
    assert_eq!(auto.current().await.own.names, ["second"]);
    directory.write(KUBERNETES, &ca, with_name(&ca, dns("third")));
    assert_eq!(auto.current().await.own.names, ["second"], "too soon");
    tokio::time::advance(RELOAD_INTERVAL).await;
    assert_eq!(auto.current().await.own.names, ["third"]);
}

// Catches: a node with default options that stays alone although its files have been renewed.
#[tokio::test]
async fn an_expired_certificate_is_replaced_from_its_files_by_default() {
    let ca = authority("cluster");
    let directory = Directory::new("expiry");
    let [a, b] =
        [(); 2].map(|()| TlsOptions::from_dir(directory.write(KUBERNETES, &ca, leaf(&ca, expire))).unwrap());
    directory.write(KUBERNETES, &ca, leaf(&ca, |params| params.subject_alt_names = vec![dns("a"), dns("b")]));
    link(&a, &b).await;
}

// Catches: an explicit provider that is ignored, at first or after a reload.
#[tokio::test]
async fn an_explicit_provider_is_used() {
    let ca = authority("cluster");
    let with_suites = |node: &str, suites: std::ops::Range<usize>| {
        let mut provider = CryptoProvider::clone(&builder::default_provider().unwrap());
        provider.cipher_suites = provider.cipher_suites[suites].to_vec();
        let (cert, key) = with_name(&ca, dns(node));
        let tls = TlsOptions::builder().provider(provider).load_pem(ca.pem(), &cert, &key)?;
        tls.replace_pem(ca.pem(), cert, key).map(|()| tls)
    };
    let a = with_suites("a", 0..1).unwrap();
    link(&a, &with_suites("b", 0..2).unwrap()).await;
    let (at_a, _) = meet(&a, &with_suites("b", 1..2).unwrap()).await;
    assert_eq!(at_a.unwrap_err().cause(), RefusalCause::Tls, "no common cipher suite");
    assert!(matches!(with_suites("a", 0..0), Err(TlsError::Provider { .. })));
}
