//! Compares the resolver's DNS codec with hickory's.

use hickory_proto::op::Message;
use network::dns::{self, Answer, Code};
use std::net::IpAddr;

/// Parses a query and answers it in each way. Every reply must fit the client's limit and be valid.
pub(crate) fn query(bytes: &[u8]) -> String {
    let query = match dns::parse(bytes) {
        Ok(query) => query,
        Err(code) => {
            assert!(code.is_none_or(|code| dns::refusal(bytes, code).len() <= bytes.len()), "a refusal amplifies");
            return format!("refused {code:?}");
        }
    };
    let theirs = Message::from_vec(bytes);
    if let Ok(message) = &theirs {
        let [question] = &message.queries[..] else { panic!("not one question") };
        let name = question.name.iter().collect::<Vec<_>>().join(&b'.').to_ascii_lowercase();
        assert_eq!(query.name, name.into_iter().map(char::from).collect::<String>());
        assert_eq!(query.kind, u16::from(question.query_type));
    }
    let addresses = [IpAddr::from([10, 0, 0, 1]), IpAddr::from([0xfd_u8; 16])].repeat(bytes.len() % 40);
    let answers = [
        (addresses.len(), Answer::Addresses(addresses)),
        (1, Answer::Name("web.internal".to_owned())),
        (0, Answer::Negative(Code::NxDomain)),
    ];
    for (records, answer) in answers {
        let reply = dns::reply(bytes, &query, &answer, query.udp_bytes());
        assert!(reply.len() <= query.udp_bytes(), "the reply is too long");
        let reply = Message::from_vec(&reply).expect("hickory reads the reply");
        assert_eq!(reply.metadata.id, query.id);
        assert_eq!(reply.metadata.truncation, reply.answers.len() < records);
        assert_eq!(reply.edns.is_some(), query.edns.is_some());
    }
    let reverse = query.reverse().map(|address| address.is_ipv4());
    format!("{} {reverse:?} {} {}", theirs.is_ok(), query.udp_bytes() / 256, query.name.len() / 8)
}
