//! What members ask each other that is not Raft's business: log lines, a diagnosis.
//!
//! **Protocol.** Each frame on the lane `ask` is a question under a topic; its answer is bytes, or a reason why there is
//! none. Neither means anything here: the node registers who answers, see [`Store::answer_members`].
//!
//! **Bounds.** A question has 64 KiB at most and an answer as much as a record. [`AT_ONCE`] questions of one connection are
//! worked on at once; what comes beyond waits in the kernel. The connection is apart from all others, so that no answer,
//! however large, delays a vote or an entry.
//!
//! [`Store::answer_members`]: crate::store::Store::answer_members

use std::io;
use std::pin::pin;
use std::sync::OnceLock;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{TryStreamExt, stream};

use crate::codec;
use crate::peer::frame::{self, Frame, invalid};
use crate::peer::greet::Caller;
use crate::peer::message::{RequestV1, ResponseV1};

/// Questions of one connection that are worked on at once.
const AT_ONCE: usize = 4;

/// Answers a question under a topic, or says why not.
pub(crate) type Answerer =
    Box<dyn Fn(String, Bytes) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync>;

/// Who answers the questions of other members.
#[derive(Default)]
pub(crate) struct Questions {
    node: OnceLock<Answerer>,
    /// For the topics of the store itself, which begin with [`OWN_TOPICS`].
    store: OnceLock<Answerer>,
}

/// What the topics of the store itself begin with.
const OWN_TOPICS: &str = "raft/";

impl Questions {
    /// From now on `answerer` answers. The first one stays.
    pub(crate) fn register(&self, answerer: Answerer) {
        self.node.get_or_init(|| answerer);
    }

    /// The same for the topics of the store.
    pub(crate) fn register_store(&self, answerer: Answerer) {
        self.store.get_or_init(|| answerer);
    }

    /// The answer to one question.
    ///
    /// # Errors
    /// Why there is none, for people.
    pub(crate) async fn answer(&self, topic: &str, question: Bytes) -> Result<Bytes, String> {
        let answerer = if topic.starts_with(OWN_TOPICS) { &self.store } else { &self.node };
        match answerer.get() {
            Some(answerer) => answerer(topic.to_owned(), question).await,
            None => Err("it is starting".to_owned()),
        }
    }

    /// Answers the questions of one member, each as soon as it is done.
    pub(crate) async fn serve(&self, caller: Caller) -> io::Result<()> {
        let Caller { reader, mut writer, .. } = caller;
        let questions = stream::try_unfold(reader, |mut reader| async move {
            Ok::<_, io::Error>(reader.next().await?.map(|frame| (frame, reader)))
        });
        let answers = questions.map_ok(|frame| self.answer_frame(frame)).try_buffer_unordered(AT_ONCE);
        let mut answers = pin!(answers);
        while let Some(answer) = answers.try_next().await? {
            writer.write_all(&answer).await?;
        }
        Ok(())
    }

    async fn answer_frame(&self, frame: Frame) -> io::Result<Bytes> {
        let RequestV1::Ask { topic, question } = codec::decode("request", &frame.body)? else {
            return Err(invalid("not a question on the ask lane"));
        };
        let answer = self.answer(topic, frame.body.slice_ref(question)).await;
        let response = answer.map_or_else(ResponseV1::Failed, ResponseV1::Answer);
        frame::encode("response", frame.id, &response)
            // Longer than a record may be.
            .or_else(|error| frame::encode("response", frame.id, &ResponseV1::Failed(error.to_string())))
    }
}
