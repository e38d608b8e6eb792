//! Tests of both encodings: golden messages, lenient input, limits and fuzzing.

use std::fmt::Debug;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use crate::proto::*;
use crate::*;

/// The protobuf form and the JSON form of a message.
type Encodings = (Vec<u8>, String);

/// A message in both encodings, and the checks for its type.
struct Golden {
    hex: &'static str,
    json: &'static str,
    /// Decodes protobuf and returns both encodings, after checking that they round-trip.
    from_protobuf: fn(&[u8]) -> Option<Encodings>,
    from_json: fn(&[u8]) -> Option<Encodings>,
}

const fn golden<M: Message + PartialEq + Debug>(hex: &'static str, json: &'static str) -> Golden {
    Golden {
        hex,
        json,
        from_protobuf: |bytes| M::from_protobuf(bytes.to_vec().into()).ok().map(round_trip),
        from_json: |json| M::from_json(json).ok().map(round_trip),
    }
}

fn round_trip<M: Message + PartialEq + Debug>(message: M) -> Encodings {
    let (bytes, json) = (message.encode_to_vec(), serde_json::to_string(&message).unwrap());
    assert_eq!(M::from_protobuf(bytes.clone().into()).unwrap(), message);
    assert_eq!(M::from_json(json.as_bytes()).unwrap(), message);
    (bytes, json)
}

/// Exchanged with etcd 3.5.16 over both transports, with shortened headers.
#[rustfmt::skip]
const GOLDEN: [Golden; 8] = [
    golden::<RangeResponse>(
        "0a1a08b298eaf1948386fccd0110cdd2918bd2b881cf8e0118032002\
         12140a016110031803200130fbffffffffffffffff012001",
        r#"{"header":{"cluster_id":"14841639068965178418","member_id":"10276657743932975437",
            "revision":"3","raft_term":"2"},"kvs":[{"key":"YQ==","create_revision":"3",
            "mod_revision":"3","version":"1","lease":"-5"}],"count":"1"}"#,
    ),
    golden::<TxnRequest>(
        "0a0d080310011a0161280082040162120b0a090a0161180128024001120222001a051a030a0161",
        r#"{"compare":[{"result":"NOT_EQUAL","target":"CREATE","key":"YQ==","create_revision":"0",
            "range_end":"Yg=="}],"success":[{"request_range":{"key":"YQ==","limit":"1",
            "sort_order":"DESCEND","keys_only":true}},{"request_txn":{}}],
            "failure":[{"request_delete_range":{"key":"YQ=="}}]}"#,
    ),
    golden::<TxnResponse>(
        "0a02180310011a1e0a1c0a02180312140a016110031803200130fbffffffffffffffff012001\
         1a0622040a001001",
        r#"{"header":{"revision":"3"},"succeeded":true,"responses":[{"response_range":{"header":
            {"revision":"3"},"kvs":[{"key":"YQ==","create_revision":"3","mod_revision":"3",
            "version":"1","lease":"-5"}],"count":"1"}},
            {"response_txn":{"header":{},"succeeded":true}}]}"#,
    ),
    golden::<WatchRequest>(
        "0a0d0a02fbff18032a010030013807",
        r#"{"create_request":{"key":"+/8=","start_revision":"3","filters":["NOPUT"],
            "prev_kv":true,"watch_id":"7"}}"#,
    ),
    golden::<WatchResponse>(
        "0a02180310075a19080112060a02fbff18031a0d0a02fbff1002180220012a0176",
        r#"{"header":{"revision":"3"},"watch_id":"7","events":[{"type":"DELETE","kv":{"key":"+/8=",
            "mod_revision":"3"},"prev_kv":{"key":"+/8=","create_revision":"2","mod_revision":"2",
            "version":"1","value":"dg=="}}]}"#,
    ),
    golden::<LeaseTimeToLiveResponse>(
        "0a02180310fbffffffffffffffff011839203c2a0161",
        r#"{"header":{"revision":"3"},"ID":"-5","TTL":"57","grantedTTL":"60","keys":["YQ=="]}"#,
    ),
    golden::<MemberListResponse>(
        "0a022002124308cdd2918bd2b881cf8e01120764656661756c741a15687474703a2f2f6c6f63616c686f73743a\
         323338302216687474703a2f2f3132372e302e302e313a3331333739",
        r#"{"header":{"raft_term":"2"},"members":[{"ID":"10276657743932975437","name":"default",
            "peerURLs":["http://localhost:2380"],"clientURLs":["http://127.0.0.1:31379"]}]}"#,
    ),
    golden::<StatusResponse>(
        "0a0218031206332e352e31361880a00120cdd2918bd2b881cf8e0128093002380948808001",
        r#"{"header":{"revision":"3"},"version":"3.5.16","dbSize":"20480",
            "leader":"10276657743932975437","raftIndex":"9","raftTerm":"2","raftAppliedIndex":"9",
            "dbSizeInUse":"16384"}"#,
    ),
];

impl Golden {
    fn encodings(&self) -> Encodings {
        let byte = |at| u8::from_str_radix(&self.hex[at..at + 2], 16).unwrap();
        let bytes = (0..self.hex.len()).step_by(2).map(byte).collect();
        (bytes, self.json.split_whitespace().collect())
    }
}

#[test]
fn encodings_match_etcd() {
    for golden in GOLDEN {
        let (bytes, json) = golden.encodings();
        assert_eq!((golden.from_protobuf)(&bytes), Some(golden.encodings()));
        assert_eq!((golden.from_json)(json.as_bytes()), Some(golden.encodings()));
    }
}

#[test]
fn json_input_is_lenient() {
    for (input, canonical) in [
        (r#"{"limit":5,"revision":"-1"}"#, r#"{"limit":"5","revision":"-1"}"#),
        (r#"{"limit":9223372036854775807}"#, r#"{"limit":"9223372036854775807"}"#),
        (r#"{"limit":1e1}"#, r#"{"limit":"10"}"#),
        (r#"{"sort_order":2}"#, r#"{"sort_order":"DESCEND"}"#),
        (r#"{"sort_order":7}"#, r#"{"sort_order":7}"#),
        (r#"{"minModRevision":1}"#, r#"{"min_mod_revision":"1"}"#),
        (r#"{"\u006cimit":1}"#, r#"{"limit":"1"}"#),
        (r#"{"key":null,"limit":null,"sort_order":null}"#, "{}"),
        (r#"{"key":"","limit":0,"sort_order":"NONE","keys_only":false}"#, "{}"),
        (r#"{"other":[{"limit":1}],"Limit":1,"rangeend":1}"#, "{}"),
        (r#"{"key":"+/8"}"#, r#"{"key":"+/8="}"#),
        (r#"{"key":"+\/8="}"#, r#"{"key":"+/8="}"#),
        (r#"{"key":"-_8"}"#, r#"{"key":"+/8="}"#),
        (r#"{"key":"-_8="}"#, r#"{"key":"+/8="}"#),
    ] {
        let request = RangeRequest::from_json(input.as_bytes()).expect(input);
        assert_eq!(serde_json::to_string(&request).unwrap(), canonical);
    }
    let compare = Compare::from_json(br#"{"version":null,"modRevision":0,"lease":null}"#);
    assert_eq!(compare.unwrap().operand, Some(Operand::ModRevision(0)));
}

#[test]
fn malformed_json_is_explained_briefly() {
    let long = format!(r#"{{"compare":[{{"lease":"{}"}}]}}"#, "é".repeat(10_000));
    for (input, reason) in [
        ("null", "expected an object"),
        ("[]", "expected an object"),
        ("{} {}", "trailing characters"),
        (r#"{"success":[null]}"#, "expected an object"),
        (r#"{"compare":[{"key":"*"}]}"#, "invalid base64"),
        (r#"{"compare":[{"key":[1]}]}"#, "expected a base64 string"),
        (r#"{"compare":[{"lease":""}]}"#, "expected an integer"),
        (r#"{"compare":[{"lease":1.5}]}"#, "expected an integer"),
        (r#"{"compare":[{"lease":9007199254740993.0}]}"#, "expected an integer"),
        (r#"{"compare":[{"lease":9223372036854775808}]}"#, "out of range"),
        (r#"{"compare":[{"result":"equal"}]}"#, "or EQUAL or GREATER"),
        (r#"{"compare":[{"version":0,"lease":1}]}"#, "lease conflicts"),
        (&long, "é..."),
    ] {
        let error = TxnRequest::from_json(input.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(reason) && error.len() < 300, "{input}: {error}");
    }
}

/// Decodes `message` from both encodings, which must agree.
fn decode_both<M: Message + PartialEq + Debug>(message: &M) -> Result<(), DecodeError> {
    let decoded = M::from_protobuf(message.encode_to_vec().into());
    assert_eq!(decoded, M::from_json(&serde_json::to_vec(message).unwrap()));
    decoded.map(drop)
}

/// Returns a transaction that has `conditions` conditions at `depth`, and one operation per level
/// above that.
fn nested_txn(depth: usize, conditions: usize) -> TxnRequest {
    let innermost =
        TxnRequest { compare: vec![Compare::default(); conditions], ..TxnRequest::default() };
    (1..depth).fold(innermost, |inner, level| {
        let mut outer = TxnRequest::default();
        let branch = if level % 2 == 0 { &mut outer.success } else { &mut outer.failure };
        branch.push(RequestOp { request: Some(TxnRequestOp::Txn(inner)) });
        outer
    })
}

#[test]
fn transactions_are_limited_in_size_and_depth() {
    for (depth, conditions, is_accepted) in [
        (1, TXN_TOTAL_OPS_MAX, true),
        (1, TXN_TOTAL_OPS_MAX + 1, false),
        (3, TXN_TOTAL_OPS_MAX - 2, true),
        (3, TXN_TOTAL_OPS_MAX - 1, false),
        (TXN_DEPTH_MAX, 1, true),
        (TXN_DEPTH_MAX + 1, 1, false),
        (100, 0, false),
    ] {
        let error = decode_both(&nested_txn(depth, conditions)).err();
        let expected = (!is_accepted).then_some(DecodeError::TooManyOperations);
        assert_eq!(error, expected, "{conditions} conditions at depth {depth}");
    }
}

/// Each input ends in a syntax error, which a decoder that ran first would report instead.
#[test]
fn limits_apply_before_decoding() {
    let too_many = Err(DecodeError::TooManyOperations);
    let operations = [b"\x12\x00".repeat(1_000_000), vec![0xff]].concat();
    assert_eq!(TxnRequest::from_protobuf(operations.into()), too_many);
    let operations = "{},".repeat(100_000);
    for json in [
        format!(r#"{{"success":[{operations}"#),
        format!(r#"{{"a":"\"","b":"\\","success":[{operations}"#),
        format!(
            r#"{{"success":[{{"a":{}0{}}},{operations}"#,
            r#"{"a":"#.repeat(200),
            "}".repeat(200)
        ),
        r#"{"success":[{"request_txn":"#.repeat(100_000),
    ] {
        assert_eq!(TxnRequest::from_json(json.as_bytes()), too_many);
    }
    let quoted = format!(r#"{{"other":"[{operations}"}}"#);
    assert_eq!(TxnRequest::from_json(quoted.as_bytes()), Ok(TxnRequest::default()));
}

#[test]
fn other_requests_are_limited_and_responses_are_not() {
    let too_many = |what: &str| Err(DecodeError::Malformed(format!("too many {what} per request")));
    let watch = |filters| WatchRequest {
        request: Some(WatchCommand::Create(WatchCreateRequest {
            filters: vec![300; filters],
            ..WatchCreateRequest::default()
        })),
    };
    assert_eq!(decode_both(&watch(64)), Ok(()));
    assert_eq!(decode_both(&watch(65)), too_many("filters; the limit is 64"));
    let unpacked = WatchCreateRequest::from_protobuf(b"\x28\x01".repeat(65).into());
    assert_eq!(unpacked.map(drop), too_many("filters; the limit is 64"));
    let response = TxnResponse {
        responses: vec![ResponseOp::default(); 2 * TXN_TOTAL_OPS_MAX],
        ..TxnResponse::default()
    };
    assert_eq!(decode_both(&response), Ok(()));
}

#[test]
fn decoded_values_share_the_input() {
    let input = Bytes::from_static(b"\x12\x05value");
    let request = PutRequest::from_protobuf(input.clone()).unwrap();
    assert_eq!(request.value.as_ptr(), input[2..].as_ptr());
}

#[tokio::test]
async fn connection_errors_name_the_endpoint_and_the_cause() {
    for (url, code, cause) in [
        ("127.0.0.1:1", Code::Unavailable, "refused"),
        ("http://127.0.0.1:1/", Code::Unavailable, "refused"),
        ("https://127.0.0.1:1", Code::InvalidArgument, "CA certificate"),
        ("127.0.0.1", Code::InvalidArgument, "expected host:port"),
        ("http://127.0.0.1:1/v3", Code::InvalidArgument, "expected host:port"),
        ("unix://socket:1", Code::InvalidArgument, "expected host:port"),
    ] {
        let status = Client::connect(url, None).await.unwrap_err();
        let text = status.message();
        assert!(status.code() == code && text.contains(url) && text.contains(cause), "{status:?}");
    }
}

/// Replaces `length` bytes at a position with others.
type Edit = (Index, usize, Vec<u8>);

fn edits() -> impl Strategy<Value = Vec<Edit>> {
    let byte = prop_oneof![any::<u8>(), 0..4_u8, prop::sample::select(&b"{}[]\",:\\-0e="[..])];
    vec((any::<Index>(), 0..3_usize, vec(byte, 0..3)), 1..4)
}

fn edited(mut bytes: Vec<u8>, edits: &[Edit]) -> Vec<u8> {
    for (position, length, replacement) in edits {
        let start = position.index(bytes.len() + 1);
        let end = bytes.len().min(start + length);
        bytes.splice(start..end, replacement.iter().copied());
    }
    bytes
}

// The decoders of a `Golden` check that whatever they accept round-trips.
proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_are_rejected_or_round_trip(bytes in vec(any::<u8>(), 0..64)) {
        for golden in GOLDEN {
            (golden.from_protobuf)(&bytes);
            (golden.from_json)(&bytes);
        }
    }

    #[test]
    fn edited_messages_are_rejected_or_round_trip(edits in edits()) {
        for golden in GOLDEN {
            let (bytes, json) = golden.encodings();
            (golden.from_protobuf)(&edited(bytes, &edits));
            (golden.from_json)(&edited(json.into(), &edits));
        }
    }
}
