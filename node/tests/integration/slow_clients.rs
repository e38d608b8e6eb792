//! Clients that are slow, silent or greedy: none of them keeps a node from answering the others.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use hearth_testing::http::raw;

use crate::served::{BOUND, Served};

/// Waits until the node has closed this connection, and gives what it said.
fn closed(mut stream: TcpStream) -> String {
    raw::read_to_end(&mut stream).unwrap()
}

#[test]
fn heads_that_trickle_are_cut_off_and_others_are_served() {
    let node = Served::ready(&["--http-header-timeout", "500ms", "--http-connections-max", "40"]);
    let began = Instant::now();
    let mut slow: Vec<TcpStream> = (0..30).map(|_| node.connect()).collect();
    let mut open = slow.len();
    // A byte at a time, each well before any timeout of a single read.
    while open > 0 {
        assert!(began.elapsed() < BOUND, "{open} connections are still open");
        assert!(node.get("/livez").starts_with("HTTP/1.1 200"));
        for stream in &mut slow {
            let _ = stream.write_all(b"G");
        }
        std::thread::sleep(Duration::from_millis(20));
        slow.retain_mut(|stream| {
            stream.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
            let answered = matches!(stream.read(&mut [0; 512]), Ok(length) if length > 0);
            if answered {
                open -= 1;
            }
            !answered
        });
    }
    assert!(began.elapsed() >= Duration::from_millis(500), "cut off too early");
}

#[test]
fn idle_connections_are_closed_and_busy_ones_kept() {
    let node = Served::ready(&["--http-idle-timeout", "2s"]);
    let began = Instant::now();
    let (silent, mut busy) = (node.connect(), node.connect());
    let watcher = std::thread::spawn(move || closed(silent));
    let mut asked = Instant::now();
    while !watcher.is_finished() {
        if asked.elapsed() > Duration::from_secs(1) {
            // Late by this test's own fault: that one was idle, too.
            busy = node.connect();
        }
        asked = Instant::now();
        busy.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        raw::read_until(&mut busy, "ok\n").unwrap();
        assert!(began.elapsed() < BOUND);
        std::thread::sleep(Duration::from_millis(30));
    }
    assert_eq!(watcher.join().unwrap(), "");
    assert!(began.elapsed() >= Duration::from_secs(2));
    assert_eq!(closed(busy), "", "an idle connection is closed without a word");
}

#[test]
fn when_places_are_scarce_idle_connections_give_theirs_up() {
    // The default idle timeout is longer than this test may take.
    let node = Served::ready(&["--http-connections-max", "32"]);
    let idle: Vec<TcpStream> = (0..32).map(|_| node.connect()).collect();
    let began = Instant::now();
    assert!(node.get("/livez").starts_with("HTTP/1.1 200"));
    assert!(began.elapsed() < Duration::from_secs(30), "{:?}", began.elapsed());
    drop(idle);
}

#[test]
fn a_client_that_takes_no_answer_is_cut_off() {
    let node = Served::ready(&["--http-write-timeout", "300ms"]);
    let value = "v".repeat(1024 * 1024);
    assert!(node.put_key("big", &value).starts_with("HTTP/1.1 201"));
    let mut greedy = node.connect();
    // Far more answers than the kernel's buffers take. Asked for in one write: a later one may find the connection cut off.
    greedy.write_all(&b"GET /v1/kv/big HTTP/1.1\r\nhost: x\r\n\r\n".repeat(64)).unwrap();
    // Reading here would consume the response. The remaining connection is the scrape itself.
    node.await_metric("hearth_http_connections 1");
}

#[test]
fn the_answer_to_a_body_that_is_too_large_arrives_while_the_body_is_sent() {
    let node = Served::ready(&[]);
    let mut stream = node.connect();
    let head = "PUT /v1/kv/a HTTP/1.1\r\nhost: x\r\ncontent-length: 4000000\r\n\r\n";
    stream.write_all(head.as_bytes()).unwrap();
    for _ in 0..400 {
        // All of it: a reset here would mean that the answer is lost.
        stream.write_all(&[b'v'; 10_000]).unwrap();
    }
    stream.shutdown(Shutdown::Write).unwrap();
    let answer = closed(stream);
    assert!(answer.starts_with("HTTP/1.1 413") && answer.contains("\"code\":\"body_too_large\""), "{answer}");
}

#[test]
fn requests_sent_ahead_are_answered_in_order_and_garbage_after_them_too() {
    let node = Served::ready(&[]);
    let mut stream = node.connect();
    let ask = |id: u32| format!("GET /livez HTTP/1.1\r\nhost: x\r\nx-request-id: ahead-{id}\r\n\r\n");
    let requests: String = (0..200).map(ask).collect();
    stream.write_all(requests.as_bytes()).unwrap();
    stream.write_all(b"\x00garbage\r\n\r\n").unwrap();
    let answers = closed(stream);
    let ids: Vec<&str> =
        answers.lines().filter_map(|line| line.strip_prefix("hearth-request-id: ahead-")).collect();
    assert_eq!(ids, (0..200).map(|id| id.to_string()).collect::<Vec<_>>());
    let (_, refusal) = answers.rsplit_once("HTTP/1.1 ").unwrap();
    assert!(refusal.starts_with("400") && refusal.contains("\"code\":\"invalid_request\""), "{refusal}");
}

/// What a value contains never passes for an answer of the protocol's own.
#[test]
fn values_that_look_like_refusals_arrive_as_they_are() {
    let node = Served::ready(&[]);
    let line = "HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n";
    let value = line.repeat(1024 * 1024 / line.len());
    assert!(node.put_key("sly", &value).starts_with("HTTP/1.1 201"));
    let mut stream = node.connect();
    stream.write_all(b"GET /v1/kv/sly HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
    // Taken in small pieces, so that the node writes it in many.
    let mut answer = Vec::new();
    while (&stream).take(4096).read_to_end(&mut answer).unwrap() > 0 {}
    assert!(answer.ends_with(value.as_bytes()), "{} bytes", answer.len());
}

#[test]
fn a_write_without_a_chance_is_refused_before_its_body_is_sent() {
    // The first write is to outlast all that follows.
    let flags = ["--http-writes-max", "1", "--http-waiting-max", "0", "--request-timeout", "1m"];
    let leader = Served::leader_of(3, &flags);
    leader.peers().for_each(|peer| peer.pause().unwrap());
    // It is proposed and cannot be acknowledged: the one place is taken.
    let mut stuck = leader.connect();
    stuck.write_all(b"PUT /v1/kv/a HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nx").unwrap();
    leader.await_metric("hearth_http_in_flight 2");
    let mut stream = leader.connect();
    stream.write_all(b"PUT /v1/kv/b HTTP/1.1\r\nhost: x\r\ncontent-length: 1000000\r\n\r\n").unwrap();
    let answer = raw::read_until(&mut stream, "\"request_id\"").unwrap();
    assert!(answer.starts_with("HTTP/1.1 429") && answer.contains("http.writes_max"), "{answer}");

    // Who comes back on the same connection before `Retry-After` (1 s) is over is answered when it is.
    let refuse = |stream: &mut TcpStream| {
        let begun = Instant::now();
        stream.write_all(b"PUT /v1/kv/b HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nx").unwrap();
        let answer = raw::read_until(stream, "\"request_id\"").unwrap();
        assert!(answer.starts_with("HTTP/1.1 429"), "{answer}");
        begun.elapsed()
    };
    let mut stream = leader.connect();
    let begun = Instant::now();
    refuse(&mut stream);
    refuse(&mut stream);
    assert!(begun.elapsed() >= Duration::from_secs(1), "{:?}", begun.elapsed());
    // Whoever else is refused is told at once. A busy machine delays some answers, and a node that holds them back all.
    let at_once = Duration::from_millis(900);
    let is_told = (0..10).any(|_| refuse(&mut leader.connect()) < at_once);
    assert!(is_told, "the first refusal is held");
    let is_let_go = (0..10).any(|_| {
        std::thread::sleep(Duration::from_millis(1001));
        refuse(&mut stream) < at_once
    });
    assert!(is_let_go, "the refusal of who has waited is held");
}

/// Clients that send most of a large body and then wait hold the memory for it, and no more: writes are
/// refused meanwhile, reads are answered, and it ends with them.
#[test]
fn memory_for_bodies_is_bounded() {
    let node = Served::ready(&["--http-buffer-bytes-max", "4MiB", "--http-waiting-timeout", "100ms"]);
    let value = "v".repeat(1_000_000);
    assert!(node.put_key("a", &value).starts_with("HTTP/1.1 201"));
    let mut greedy: VecDeque<TcpStream> = VecDeque::new();
    let deadline = Instant::now() + BOUND;
    loop {
        let mut stream = node.connect();
        // Refused, because a write before still had the memory, it may be closed already: then another one comes.
        let _ = stream.write_all(b"PUT /v1/kv/a HTTP/1.1\r\nhost: x\r\ncontent-length: 1000000\r\n\r\n");
        let _ = stream.write_all(&value.as_bytes()[..999_000]);
        greedy.push_back(stream);
        if greedy.len() > 8 {
            greedy.pop_front();
        }
        let answer = node.put_key("b", &value);
        if answer.starts_with("HTTP/1.1 429") {
            assert!(answer.contains("http.buffer_bytes_max"), "{answer}");
            break;
        }
        assert!(Instant::now() < deadline, "{answer:.200}");
    }
    // Stalled uploads leave memory for small writes and for reads.
    assert!(node.put_key("small", &value[..10_000]).starts_with("HTTP/1.1 201"));
    assert!(node.get("/v1/kv/small").starts_with("HTTP/1.1 200"));
    drop(greedy);
    while !node.put_key("b", &value).starts_with("HTTP/1.1 20") {
        assert!(Instant::now() < deadline, "the memory does not come back");
    }
    // A page with values takes some as well, and gets it.
    let page = node.get("/v1/kv?values=true");
    assert!(page.starts_with("HTTP/1.1 200") && page.len() > 2_600_000, "{page:.300}");
}

#[test]
fn backups_are_taken_by_few_at_once_and_not_for_ever() {
    let node = Served::ready(&["--http-write-timeout", "2s"]);
    let value = "v".repeat(1024 * 1024);
    // More than the kernel's buffers take.
    for key in 0..24 {
        assert!(node.put_key(&key.to_string(), &value).starts_with("HTTP/1.1 201"));
    }
    let mut slow: Vec<TcpStream> = Vec::new();
    let refused = loop {
        // The third is refused, or a later one: when this test is slow, the first ones are cut off meanwhile.
        assert!(slow.len() < 20, "nobody is refused");
        let mut stream = node.connect();
        stream.write_all(b"GET /v1/backup HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        let mut begun = [0; 12];
        stream.read_exact(&mut begun).unwrap();
        if &begun == b"HTTP/1.1 429" {
            break raw::read_until(&mut stream, "\"request_id\"").unwrap();
        }
        assert_eq!(&begun, b"HTTP/1.1 200");
        slow.push(stream);
    };
    assert!(slow.len() >= 2 && refused.contains("2 backups are being taken"), "{refused}");
    // Others go on, and their places are given up with the clients that take nothing.
    let deadline = Instant::now() + BOUND;
    while !node.get("/v1/backup").starts_with("HTTP/1.1 200") {
        assert!(Instant::now() < deadline, "the places are never given up");
        assert!(node.get("/livez").starts_with("HTTP/1.1 200"));
        std::thread::sleep(Duration::from_millis(50));
    }
    drop(slow);
}
