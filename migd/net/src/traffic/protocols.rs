//! Tells a protocol from the first bytes of a segment. Only beginnings of messages count that other data hardly has.

/// The words with which messages begin, by protocol.
const BEGINNINGS: [(&str, &[&str]); 6] = [
    ("http2", &["PRI * HTTP/2.0"]),
    ("http", &["HTTP/1.0 ", "HTTP/1.1 "]),
    ("ssh", &["SSH-2.0-"]),
    ("smtp", &["EHLO ", "HELO ", "MAIL FROM:", "RCPT TO:"]),
    ("redis", &["+PONG\r\n", "+OK\r\n"]),
    ("memcached", &["STORED\r\n", "VALUE ", "STAT pid "]),
];
const METHODS: [&str; 7] = ["GET /", "POST /", "PUT /", "HEAD /", "DELETE /", "PATCH /", "OPTIONS /"];

/// The rest behind a line such as `*3` or `$5` of Redis.
fn behind_count(bytes: &[u8], sign: u8) -> Option<&[u8]> {
    let digits = bytes.strip_prefix(&[sign])?.iter().take_while(|byte| byte.is_ascii_digit()).count();
    bytes[1 + digits..].strip_prefix(b"\r\n").filter(|_| digits > 0)
}

pub fn of(payload: &[u8]) -> Option<&'static str> {
    let begins = |words: &[&str]| words.iter().any(|word| payload.starts_with(word.as_bytes()));
    let has = |word: &[u8]| payload.windows(word.len()).any(|part| part == word);
    Some(match *payload {
        _ if let Some((name, _)) = BEGINNINGS.iter().find(|(_, words)| begins(words)) => name,
        _ if begins(&METHODS) && has(b" HTTP/1.") => "http",
        _ if begins(&["220 ", "220-"]) && has(b"SMTP") => "smtp",
        _ if behind_count(payload, b'*').and_then(|rest| behind_count(rest, b'$')).is_some() => "redis",
        // The header of a record: its type, a version, and a length of 18 KiB at most.
        [0x14..=0x17, 3, 1..=3, 0..=0x48, _, _, ..] => "tls",
        // The first message, the request for TLS, and the server's message that it is ready.
        [0, 0, _, _, 0, 3, 0, 0..=2, ..]
        | [0, 0, 0, 8, 4, 0xd2, 0x16, 0x2f]
        | [.., b'Z', 0, 0, 0, 5, b'I' | b'T' | b'E'] => "postgresql",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[test]
    fn messages_tell_their_protocols() {
        let messages: [(&[u8], _); 10] = [
            (b"GET /a HTTP/1.1\r\n", Some("http")),
            (b"HTTP/1.1 200 OK\r\n", Some("http")),
            (b"*1\r\n$4\r\nping\r\n", Some("redis")),
            (b"\x16\x03\x01\x02\x00\x01\x00", Some("tls")),
            (b"220 mail ESMTP\r\n", Some("smtp")),
            (b"C\0\0\0\x0dSELECT 1\0Z\0\0\0\x05I", Some("postgresql")),
            (b"220 files FTP\r\n", None),
            (b"GET /key\r\n", None),
            (b"*\r\n$\r\n", None),
            (b"", None),
        ];
        messages.into_iter().for_each(|(payload, protocol)| assert_eq!(of(payload), protocol, "{payload:?}"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(90), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn noise_tells_none(payload in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert_eq!(of(&payload), None);
        }
    }
}
