//! Answering a peer that connects: the other side of [`hello`](crate::peer::hello).

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::FuturesUnordered;

use crate::codec;
use crate::peer::connect::{in_time, read};
use crate::peer::frame::{self, Foreign, FrameReader, SILENCE_MAX};
use crate::peer::hello::{AdmissionV1, HelloAnswerV1, HelloV1, IntroductionV1, Lane, Own, Refusal};
use crate::peer::members::Processes;
use crate::peer::net::TcpStream;
use crate::peer::reminders::Reminders;
use crate::peer::secure::{self, Opening, Proof, Secured};
use crate::peer::stream::{Input, Output};

/// All that is ever said in HTTP here: a person with curl should not have to guess.
pub(crate) const NO_HTTP: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 100\r\n\
    Connection: close\r\n\r\n\
    Here Hearth nodes talk to each other (peer_listen). HTTP is answered at another port (http_listen).\n";

/// A caller whose hello was accepted.
pub(crate) struct Caller {
    pub(crate) hello: HelloV1,
    pub(crate) reader: FrameReader<Input>,
    pub(crate) writer: Output,
    /// What is known of it.
    pub(crate) proof: Proof,
}

/// Reads the hello of a new connection and answers it. `None` for one that is refused; that is said once.
///
/// # Errors
/// What the connection says, and a caller that is late, or says something else.
pub(crate) async fn greet(
    stream: TcpStream,
    own: &Own<'_>,
    processes: &Processes,
) -> io::Result<Option<Caller>> {
    let address = stream.peer_addr()?;
    in_time(async {
        let opening = secure::accept(stream, processes.security()).await;
        // A node that finds another one at two addresses takes the first, and hangs up at the other.
        if let Err(error) = &opening
            && error.kind() == io::ErrorKind::InvalidData
            && processes.refused.is_due("TLS".to_owned())
        {
            tracing::warn!(%address, %error, "refused who calls the peer port");
        }
        let (Secured { input, output: mut writer, proof }, is_exposed) = match opening? {
            Opening::Secured(secured) => (secured, false),
            Opening::Exposed(secured) => (secured, true),
        };
        let mut reader = FrameReader::new(input);
        let frame = reader.next().await;
        match frame.as_ref().err().and_then(|error| error.get_ref()?.downcast_ref()) {
            Some(foreign @ Foreign::HttpRequest) => {
                if processes.refused.is_due("HTTP".to_owned()) {
                    tracing::warn!(%address, "refused {foreign}");
                }
                return writer.write_all(NO_HTTP).await.map(|()| None);
            }
            Some(foreign @ Foreign::Tls) if processes.refused.is_due("TLS".to_owned()) => {
                tracing::warn!(%address, "refused who calls the peer port: {foreign}");
            }
            _ => {}
        }
        let Some(frame) = frame? else { return Ok(None) };
        if is_exposed {
            // Nothing that it says is looked at.
            if processes.refused.is_due("exposed".to_owned()) {
                tracing::warn!(%address, "refused a peer that does not speak TLS: it lacks the cluster's security.peer_secret, or a certificate");
            }
            let answer = frame::encode("hello answer", 0, &HelloAnswerV1::Refused(Refusal::Exposed))?;
            return writer.write_all(&answer).await.map(|()| None);
        }
        let hello: HelloV1 = codec::decode("hello", &frame.body)?;
        let answer = match proof.is_of(&hello.from_name) {
            true => hello.check(own),
            false => HelloAnswerV1::Refused(Refusal::OtherName { name: hello.from_name.clone() }),
        };
        let mut answers = frame::encode("hello answer", 0, &answer)?.to_vec();
        if let HelloAnswerV1::Refused(refusal) = answer {
            if matches!(refusal, Refusal::Blank { .. } | Refusal::OtherCluster) && hello.to != 0 {
                processes.foreign_caller.send_replace(Some((format!("{} ({})", hello.from_name, address.ip()), hello.to)));
            }
            writer.write_all(&answers).await?;
            say_refused(&processes.refused, &address, &hello, &refusal);
            return Ok(None);
        }
        if hello.lane != Lane::Found {
            answers.extend_from_slice(&frame::encode("process", 0, &processes.introduction())?);
        }
        writer.write_all(&answers).await?;
        Ok(Some(Caller { hello, reader, writer, proof }))
    })
    .await
}

/// Connections that are answered at the same time. When there are too many the oldest ends: who floods a node with connections
/// must not keep its peers away, and those have said their hello long before.
pub(crate) struct Answering<F> {
    most: usize,
    running: FuturesUnordered<Abortable<F>>,
    /// As they came; some may have ended.
    oldest: VecDeque<AbortHandle>,
}

impl<F: Future> Answering<F> {
    /// For `most` at once.
    pub(crate) fn new(most: usize) -> Self {
        Self { most, running: FuturesUnordered::new(), oldest: VecDeque::with_capacity(most) }
    }

    /// One more.
    pub(crate) fn push(&mut self, answer: F) {
        if self.oldest.len() >= self.most
            && let Some(oldest) = self.oldest.pop_front()
        {
            oldest.abort();
        }
        let (handle, registration) = AbortHandle::new_pair();
        self.oldest.push_back(handle);
        self.running.push(Abortable::new(answer, registration));
    }

    /// What came of the next that is done; `None` when there is none.
    pub(crate) async fn next(&mut self) -> Option<F::Output> {
        loop {
            if let Ok(output) = self.running.next().await? {
                return Some(output);
            }
        }
    }
}

impl Caller {
    /// Reads the caller's introduction, which is sent on every lane except `found`.
    ///
    /// # Errors
    /// As [`greet`].
    pub(crate) async fn process(&mut self) -> io::Result<IntroductionV1> {
        let process = in_time(read(&mut self.reader, "process")).await?;
        self.reader.end_silence(SILENCE_MAX);
        Ok(process)
    }

    /// Lets it in, or not, and says so. Only then larger frames are read.
    ///
    /// # Errors
    /// What the connection says.
    pub(crate) async fn admit(&mut self, admission: &AdmissionV1) -> io::Result<()> {
        if *admission == AdmissionV1::Admitted {
            self.reader.accept(self.hello.lane.frame_bytes_max());
        }
        self.writer.write_all(&frame::encode("admission", 0, admission)?).await
    }
}

/// One line for a node that is refused for the same reason again and again. Members call a node from the moment they
/// know of it. While that one has yet to join this is as it should be, and if it lasts the node says itself why it waits.
pub(crate) fn say_refused(refused: &Reminders, address: &SocketAddr, hello: &HelloV1, refusal: &Refusal) {
    let node = &hello.from_name;
    if !refused.is_due(format!("{node}: {refusal}")) {
        return;
    }
    let cause = refusal.seen_by_callee(hello);
    match refusal {
        Refusal::Blank { .. } => {
            tracing::debug!(%address, node, lane = %hello.lane, cause, "refused a peer");
        }
        _ => tracing::warn!(%address, node, lane = %hello.lane, cause, "refused a peer"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::peer::members::Places;
    use crate::peer::net::TcpListener;

    #[tokio::test]
    async fn the_oldest_connection_ends_for_one_more() {
        let mut answering = Answering::new(2);
        let (first, mut ended) = tokio::sync::oneshot::channel::<()>();
        let silent = |held: Option<tokio::sync::oneshot::Sender<()>>| async move {
            std::future::pending::<()>().await;
            drop(held);
            0
        };
        answering.push(futures_util::future::Either::Left(silent(Some(first))));
        answering.push(futures_util::future::Either::Left(silent(None)));
        assert!(ended.try_recv() == Err(tokio::sync::oneshot::error::TryRecvError::Empty));
        answering.push(futures_util::future::Either::Right(std::future::ready(3)));
        assert_eq!(answering.next().await, Some(3));
        assert!(ended.try_recv() == Err(tokio::sync::oneshot::error::TryRecvError::Closed));
    }

    #[tokio::test]
    async fn who_speaks_http_is_told_where_it_is_answered() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let own = Own { cluster_id: 1, node_id: 1, name: "n1" };
        assert!(greet(stream, &own, &Processes::new(Places::default(), None)).await.unwrap().is_none());
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 400 ") && body.contains("http_listen"), "{answer}");
        assert!(head.contains(&format!("Content-Length: {}\r\n", body.len())), "{answer}");
    }
}
