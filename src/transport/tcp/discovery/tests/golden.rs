//! Golden bytes of a notice with an address that only the application's dial function reads. See [`crate::tests::golden`].

use crate::tests::golden::{check, peer};
use crate::transport::tcp::discovery::Address;
use crate::transport::tcp::discovery::exchange::{self, Message, Notice};

#[test]
fn a_notice_with_a_text_address() {
    let linked = vec![(peer("a").node, Address::Text("/run/a.sock".into()))];
    let notice = Notice { first: true, linked, gone: vec![peer("b").node] };
    let decode = |bytes: &[u8]| match exchange::decode(bytes) {
        Ok(Message::Notice(notice)) => notice,
        other => panic!("{other:?}"),
    };
    check("text-address", &[notice], |notice| notice.encode().unwrap().into(), decode);
}
