//! The other end: accepts connections of peers and answers what they ask.
//!
//! **Bounds.** Of a caller that is not known to be a member yet 4 KiB are read at most (64 for founding, and what TLS
//! needs). Its connection ends after seconds, and gives way to newer ones when there are many: a member says its hello at
//! once. Members have connections of their own, see [`crate::peer::members`]. What is worked on for one connection is
//! counted in bytes.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use hearth_monitoring::traces::TraceContext;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::checkpoint::Checkpoints;
use crate::codec;
use crate::command::Command;
use crate::command::check::Invalid;
use crate::consensus::ids::VoteV1;
use crate::consensus::local::Local;
use crate::consensus::member::Member;
use crate::consensus::outcome::Outcome;
use crate::disk::data_dir::Identity;
use crate::membership::founding::Founding;
use crate::membership::leading::Leading;
use crate::mutation;
use crate::peer::frame::{self, Frame, invalid};
use crate::peer::greet::{Answering, Caller, greet, say_refused};
use crate::peer::hello::{AdmissionV1, HELLO_TIMEOUT, HelloV1, Lane, Own, Refusal};
use crate::peer::members::{self, Line, Processes};
use crate::peer::message::{RequestV1, ResponseV1, transfer_request};
use crate::peer::metrics::PeerMetrics;
use crate::peer::net::{TcpListener, TcpStream};
use crate::peer::questions::Questions;
use crate::peer::secure::PeerSecurity;
use crate::peer::snapshot_turn::Receiving;
use crate::threads::blocking::blocking;

/// Connections at once whose callers are not known to be members. The oldest ends for one more.
const STRANGERS_MAX: usize = 128;
/// Bytes of the questions of one connection that are worked on at once; beyond it the connection is not read.
const IN_WORK_BYTES_MAX: usize = 64 * 1024 * 1024;
/// What each of them counts at least.
const QUESTION_BYTES_MIN: usize = 16 * 1024;
/// Append requests that wait for the Raft core on one connection.
const APPENDS_QUEUED: usize = 32;
/// Answers that wait to be written on one connection.
const ANSWERS_QUEUED: usize = 1024;
/// How long a change of the members may take that another node passed on. It waits longer.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for one step of a node that joins, which asks again.
const JOIN_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long accepting rests after an error such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A connection whose caller was not known to be a member when this was looked at last.
struct Stranger {
    is_member: Arc<AtomicBool>,
    task: AbortHandle,
}

impl Stranger {
    fn is_one_still(&self) -> bool {
        !self.task.is_finished() && !self.is_member.load(Ordering::Relaxed)
    }
}

/// Accepts peers until it is dropped.
pub(crate) async fn serve(listener: TcpListener, service: Arc<Service>) {
    let mut tasks = JoinSet::new();
    let mut strangers: VecDeque<Stranger> = VecDeque::new();
    loop {
        while tasks.try_join_next().is_some() {}
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a peer connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        strangers.retain(Stranger::is_one_still);
        if strangers.len() >= STRANGERS_MAX
            && let Some(oldest) = strangers.pop_front()
        {
            oldest.task.abort();
            if service.processes.refused.is_due("strangers".to_owned()) {
                tracing::warn!(
                    strangers_max = STRANGERS_MAX,
                    "many connections to the peer port that are no member's: the oldest end"
                );
            }
        }
        let (service, is_member) = (Arc::clone(&service), Arc::new(AtomicBool::new(false)));
        let known = Arc::clone(&is_member);
        let task = tasks.spawn(async move {
            if let Err(error) = service.serve_connection(stream, &known).await {
                tracing::debug!(%error, "peer connection ended");
            }
        });
        strangers.push_back(Stranger { is_member, task });
    }
}

/// Answers hellos, and closes what it accepted: for a node that can do no more yet.
pub(crate) async fn answer_hellos(
    listener: &TcpListener,
    own: &Own<'_>,
    processes: &Processes,
) -> std::convert::Infallible {
    let mut greetings = Answering::new(STRANGERS_MAX);
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => greetings.push(greet(stream, own, processes)),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a peer connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            // Whatever came of it, the peer has its answer and tries again when it needs more.
            Some(greeted) = greetings.next() => drop(greeted),
        }
    }
}

/// What this node answers its peers with.
pub(crate) struct Service {
    pub(crate) leading: Arc<Leading>,
    pub(crate) identity: Identity,
    pub(crate) founding: Arc<Founding>,
    pub(crate) local: Arc<Local>,
    pub(crate) processes: Arc<Processes>,
    /// Where snapshots are received.
    pub(crate) checkpoints: Arc<Checkpoints>,
    pub(crate) receiving: Receiving,
    pub(crate) questions: Arc<Questions>,
    /// Whether this node stops, and takes on no writes of other nodes. Whoever takes them listens until all are answered.
    pub(crate) stopping: watch::Sender<bool>,
    pub(crate) metrics: PeerMetrics,
}

impl Service {
    async fn serve_connection(self: Arc<Self>, stream: TcpStream, is_member: &AtomicBool) -> io::Result<()> {
        let processes = &self.processes;
        let greeted = greet(stream, &self.identity.own(), processes).await?;
        let Some(mut caller) = greeted else { return Ok(()) };
        // Who has proven itself gives way to nobody who has not.
        is_member.store(processes.security().is_some_and(PeerSecurity::is_needed), Ordering::Relaxed);
        if caller.hello.lane == Lane::Found {
            return self.answer_blank_node(caller).await;
        }
        let line = match self.admit(&mut caller).await? {
            Ok(line) => line,
            Err(refusal) => {
                // Its cause was said when it was found.
                if !matches!(refusal, Refusal::Blank { .. }) {
                    say_refused(&processes.refused, &caller.writer.address, &caller.hello, &refusal);
                }
                return caller.admit(&AdmissionV1::Refused(refusal)).await;
            }
        };
        is_member.store(true, Ordering::Relaxed);
        let _counted = self.metrics.connected(caller.hello.lane);
        caller.admit(&AdmissionV1::Admitted).await?;
        let service = Arc::clone(&self);
        let served = async move {
            match caller.hello.lane {
                Lane::Vital | Lane::Found => service.answer_questions(caller).await,
                Lane::Forward => service.take_writes(caller).await,
                Lane::Append => service.follow(caller).await,
                Lane::Snapshot => service.receive_snapshot(caller).await,
                Lane::Ask => service.questions.serve(caller).await,
            }
        };
        tokio::select! {
            served = served => served,
            () = line.taken_over() => Err(io::Error::other("another process speaks for this member")),
        }
    }

    /// Whether the caller is a member, and the process that speaks for it; see [`members`].
    async fn admit(&self, caller: &mut Caller) -> io::Result<Result<Line, Refusal>> {
        let process = caller.process().await?;
        let (id, own) = (caller.hello.from, &self.identity);
        let newer = Some(&process).filter(|caller| caller.membership > self.membership_index());
        let newcomer = || newer.map(|newer| Member::new(caller.hello.from_name.clone(), newer.peer.clone()));
        let Some(member) = self.member(id).or_else(newcomer) else {
            return Ok(Err(Refusal::NotMember { name: own.name.clone() }));
        };
        // It may have a certificate, and say that it is another one.
        if !caller.proof.is_of(&member.name) {
            return Ok(Err(Refusal::OtherName { name: member.name }));
        }
        if id == own.node_id {
            return Ok(Err(Refusal::Copy { address: member.peer }));
        }
        let probe = members::probe(own.cluster_id, own.node_id, &own.name, id);
        self.processes.admit(id, &member, &process, &probe).await
    }

    /// Whether there is a member `id` in that list. Each message of a leader asks.
    fn is_member(&self, id: u64) -> bool {
        let replicated = Arc::clone(&self.local.raft.server_metrics().borrow_watched().membership_config);
        replicated.get_node(&id).is_some() || self.member(id).is_some()
    }

    /// The member `id`, in the list that counts here.
    fn member(&self, id: u64) -> Option<Member> {
        let replicated = Arc::clone(&self.local.raft.server_metrics().borrow_watched().membership_config);
        match replicated.nodes().next() {
            Some(_) => replicated.get_node(&id).cloned(),
            None => {
                let mut initial = self.identity.initial_members.iter();
                initial.find(|(initial, _)| *initial == id).map(|(_, member)| member.clone())
            }
        }
    }

    /// Log index of the newest membership in the log of this node.
    fn membership_index(&self) -> u64 {
        self.local.raft.server_metrics().borrow_watched().membership_config.log_id().map_or(0, |id| id.index)
    }

    /// Whether member `from` may speak as the leader that `vote` makes, see [`Service::check_newcomer`].
    pub(crate) async fn check_leader(&self, from: u64, vote: VoteV1) -> io::Result<()> {
        members::check_leader(from, vote, self.local.read_index.held_vote())?;
        self.check_newcomer(from, vote).await?;
        self.processes.forget_refusals();
        Ok(())
    }

    /// Who is no member here may have joined while this node was away: then nobody else leads, or the voters that this node
    /// knows follow the newcomer. Or it was removed, and only says that its list is newer.
    async fn check_newcomer(&self, from: u64, vote: VoteV1) -> io::Result<()> {
        // An old vote changes nothing, and Raft answers with the newer one.
        let is_harmless = self.is_member(from) || vote < self.local.read_index.held_vote();
        if is_harmless || !self.hears_another(from).await || self.local.read_index.is_followed(vote).await {
            return Ok(());
        }
        Err(invalid(format!("node {from} is no member here, and another one leads")))
    }

    /// Whether another node than `from` leads, as far as this one has heard within the time that voters are loyal to it.
    async fn hears_another(&self, from: u64) -> bool {
        let loyal = self.leading.loyal();
        let metrics = self.local.raft.metrics().borrow_watched().clone();
        // While this node leads nothing renews its vote; and when it votes alone, nobody acknowledges anything.
        let is_acknowledged = metrics.last_quorum_acked.is_some_and(|at| at.into_inner().elapsed() <= loyal);
        let votes_alone = metrics.membership_config.membership().voter_ids().all(|id| id == metrics.id);
        if is_acknowledged || (metrics.state == ServerState::Leader && votes_alone) {
            return true;
        }
        let heard = self.local.raft.with_raft_state(move |state| {
            let vote = state.vote_ref();
            let is_recent = state.vote_last_modified().is_some_and(|heard| heard.elapsed() <= loyal);
            vote.committed && vote.leader_id.voted_for != from && is_recent
        });
        heard.await.unwrap_or(true)
    }

    async fn check_candidate(&self, from: u64, vote: VoteV1) -> io::Result<()> {
        members::check_candidate(from, vote, self.local.read_index.held_vote())?;
        // Raft itself is loyal to a leader that it hears, unless the candidate says that this one has asked it to stand.
        self.check_newcomer(from, vote).await
    }

    /// Writes that arrived on another node: many in flight, answered as they are applied. No task
    /// waits for an answer; openraft's callback encodes it and hands it to the writing side.
    ///
    /// When this node stops, what it has taken on is answered, and the end is said behind that: whoever asked later asks
    /// the next leader.
    async fn take_writes(self: Arc<Self>, caller: Caller) -> io::Result<()> {
        let Caller { mut reader, mut writer, .. } = caller;
        let mut stopping = self.stopping.subscribe();
        let stops = stopping.clone();
        // Bounded by the places: an answer keeps its place until it is written.
        let (answers, mut queue) = mpsc::unbounded_channel::<(Bytes, OwnedSemaphorePermit)>();
        let write = async move {
            let (mut batch, mut buffer) = (Vec::new(), BytesMut::new());
            while queue.recv_many(&mut batch, ANSWERS_QUEUED).await > 0 {
                buffer.clear();
                for (answer, _) in &batch {
                    buffer.extend_from_slice(answer);
                }
                writer.write_all(&buffer).await?;
                batch.clear();
            }
            if *stops.borrow() {
                writer.write_all(&frame::encode("response", 0, &ResponseV1::Stopped)?).await?;
            }
            io::Result::Ok(())
        };
        let read = async move {
            let places = Places::new();
            let mut stops = pin!(stopping.wait_for(|stops| *stops));
            loop {
                let frame = tokio::select! {
                    biased;
                    _ = &mut stops => break,
                    frame = reader.next() => frame?,
                };
                let Some(frame) = frame else { break };
                let (command, request) = match codec::decode("request", &frame.body)? {
                    RequestV1::Write { command } => (command, None),
                    RequestV1::WriteTraced { command, trace_id, span_id } => {
                        (command, Some(TraceContext { trace_id, span_id }))
                    }
                    _ => return Err(invalid("not a write on the forward lane")),
                };
                let place = places.take(&frame).await?;
                let (answers, id) = (answers.clone(), frame.id);
                let answer = move |outcome: Outcome| {
                    let outcome = outcome.map(Into::into).map_err(Into::into);
                    match frame::encode("response", id, &ResponseV1::Write(outcome)) {
                        // The connection may be gone; then the other node calls the outcome unknown.
                        Ok(answer) => drop(answers.send((answer, place))),
                        Err(error) => tracing::error!(%error, "cannot encode an answer to a peer"),
                    }
                };
                // Memory of its own: the entry outlives the frame.
                match Command::from_bytes(Bytes::copy_from_slice(command)) {
                    Ok(command) => {
                        if mutation::is("forwarded-twice") {
                            self.local.propose_with(command.clone(), None, drop);
                        }
                        self.local.propose_with(command, request, answer);
                    }
                    Err(error) => answer(Err(Invalid::new("command", error.to_string()).into())),
                }
            }
            io::Result::Ok(())
        };
        tokio::try_join!(read, write).map(|_| ())
    }

    /// Many questions in flight, answered as they are done.
    async fn answer_questions(self: Arc<Self>, caller: Caller) -> io::Result<()> {
        let Caller { hello: HelloV1 { from, .. }, mut reader, mut writer, .. } = caller;
        let (answers, mut queue) = mpsc::channel::<Bytes>(ANSWERS_QUEUED);
        let write = async move {
            let mut buffer = BytesMut::new();
            while let Some(answer) = queue.recv().await {
                buffer.clear();
                frame::gather(answer, &mut queue, &mut buffer);
                writer.write_all(&buffer).await?;
            }
            io::Result::Ok(())
        };
        let read = async move {
            let places = Places::new();
            while let Some(frame) = reader.next().await? {
                if let Some(response) = self.answer_at_once(from, &frame)? {
                    // The writing side ends together with this one.
                    drop(answers.send(frame::encode("response", frame.id, &response)?).await);
                    continue;
                }
                let place = places.take(&frame).await?;
                let (service, answers) = (Arc::clone(&self), answers.clone());
                tokio::spawn(async move {
                    let id = frame.id;
                    let response = service
                        .answer(from, frame)
                        .await
                        .unwrap_or_else(|error| ResponseV1::Failed(error.to_string()));
                    match frame::encode("response", id, &response) {
                        // The connection may be gone; then nobody waits for it.
                        Ok(answer) => drop(answers.send(answer).await),
                        Err(error) => tracing::error!(%error, "cannot encode an answer to a peer"),
                    }
                    drop(place);
                });
            }
            io::Result::Ok(())
        };
        tokio::try_join!(read, write).map(|_| ())
    }

    /// What reads wait for is answered without a task of its own, when nobody else has to be asked.
    fn answer_at_once(&self, from: u64, frame: &Frame) -> io::Result<Option<ResponseV1>> {
        Ok(match codec::decode::<RequestV1<'_>>("request", &frame.body)? {
            RequestV1::HeldVote => Some(ResponseV1::HeldVote(self.local.read_index.held_vote())),
            RequestV1::ReadIndex { held } => {
                self.local.read_index.seconded(from, held).map(|index| ResponseV1::ReadIndex(Ok(index)))
            }
            _ => None,
        })
    }

    async fn answer(&self, from: u64, frame: Frame) -> io::Result<ResponseV1> {
        let raft = &self.local.raft;
        Ok(match codec::decode::<RequestV1<'_>>("request", &frame.body)? {
            RequestV1::Vote(request) => {
                self.check_candidate(from, request.vote()).await?;
                ResponseV1::Vote(raft.vote(request.into()).await.map_err(io::Error::other)?.into())
            }
            RequestV1::PreVote(request) => {
                self.check_candidate(from, request.vote()).await?;
                ResponseV1::Vote(raft.pre_vote(request.into()).await.map_err(io::Error::other)?.into())
            }
            RequestV1::Append(append) => {
                self.check_leader(from, append.vote()).await?;
                let request = append.into_request()?;
                ResponseV1::Append(raft.append_entries(request).await.map_err(io::Error::other)?.into())
            }
            RequestV1::TransferLeader { from: vote, to, last_log_id } => {
                self.check_leader(from, vote).await?;
                if let Some(difference) = self.local.published.quarantine().get() {
                    return Err(io::Error::other(format!("this node cannot lead: {difference}")));
                }
                raft.handle_transfer_leader(transfer_request(vote, to, last_log_id))
                    .await
                    .map_err(io::Error::other)?
                    .map_err(io::Error::other)?;
                ResponseV1::TransferLeader
            }
            RequestV1::ReadIndex { .. } => ResponseV1::ReadIndex(self.local.read_index.get().await),
            RequestV1::HeldVote => ResponseV1::HeldVote(self.local.read_index.held_vote()),
            RequestV1::Status => ResponseV1::Status(Box::new(self.local.status())),
            RequestV1::Clock => ResponseV1::Clock(self.local.clock()),
            RequestV1::Change(request) => {
                ResponseV1::Change(self.leading.make(&request, Instant::now() + CHANGE_TIMEOUT).await)
            }
            RequestV1::StateHash { index } => ResponseV1::StateHash(self.local.state_hash(index)),
            RequestV1::StateDiffers { index, agreed } => {
                self.local.doubt_state(index, agreed.into()).map_err(io::Error::other)?;
                ResponseV1::StateDiffers
            }
            RequestV1::RenewSessions { held, ids } => {
                ResponseV1::RenewSessions(self.local.renew_sessions(&ids, Some((from, held))).await)
            }
            RequestV1::Found(_)
            | RequestV1::Ask { .. }
            | RequestV1::Write { .. }
            | RequestV1::WriteTraced { .. }
            | RequestV1::Join(_)
            | RequestV1::SnapshotBegin { .. }
            | RequestV1::SnapshotChunk { .. }
            | RequestV1::SnapshotEnd => ResponseV1::Failed(
                "founding, writes, snapshots and what is not Raft's business have lanes of their own"
                    .to_owned(),
            ),
        })
    }

    /// One question of a node that has no identity.
    async fn answer_blank_node(self: Arc<Self>, caller: Caller) -> io::Result<()> {
        let version = caller.hello.version();
        let Caller { hello: HelloV1 { from_name: name, .. }, mut reader, mut writer, proof } = caller;
        // There may be many members to compare.
        reader.accept(Lane::Found.frame_bytes_max());
        let frame = tokio::time::timeout(HELLO_TIMEOUT, reader.next()).await??;
        let Some(frame) = frame else { return Ok(()) };
        let question = match codec::decode("request", &frame.body)? {
            RequestV1::Found(question) => question,
            RequestV1::Join(join) => {
                if !proof.is_of(&join.name) {
                    return Err(invalid(format!("its certificate is not for {}", join.name)));
                }
                let deadline = Instant::now() + JOIN_TIMEOUT;
                let answer =
                    ResponseV1::Join(self.leading.join(self.identity.cluster_id, join, deadline).await);
                return writer.write_all(&frame::encode("response", frame.id, &answer)?).await;
            }
            _ => return Err(invalid("neither founding nor joining on the found lane")),
        };
        // Not given up half-way when the connection ends: it may write.
        let answer = blocking(move || {
            let replicated = self.local.published.look(|state| Arc::clone(&state.membership));
            self.founding.answer(&name, version, &question, &replicated)
        });
        let response = match answer.await.map_err(io::Error::other)? {
            Ok(answer) => ResponseV1::Found(answer),
            Err(error) => {
                tracing::error!(%error, "a member cannot join");
                ResponseV1::Failed(error.to_string())
            }
        };
        writer.write_all(&frame::encode("response", frame.id, &response)?).await
    }

    /// One replication session: entries in, positions out, in order.
    async fn follow(self: Arc<Self>, caller: Caller) -> io::Result<()> {
        let Caller { hello: HelloV1 { from, .. }, mut reader, mut writer, .. } = caller;
        let (requests, queue) = mpsc::channel(APPENDS_QUEUED);
        let queue = futures_util::stream::unfold(queue, |mut queue| async move {
            queue.recv().await.map(|request| (request, queue))
        });
        let mut answers = Box::pin(self.local.raft.stream_append(queue));
        // Bounded by the places: each is held until its request is answered.
        let (in_work, mut answered) = mpsc::unbounded_channel();
        let read = async move {
            let places = Places::new();
            while let Some(frame) = reader.next().await? {
                let RequestV1::Append(append) = codec::decode("request", &frame.body)? else {
                    return Err(invalid("not an append on the append lane"));
                };
                self.check_leader(from, append.vote()).await?;
                if in_work.send(places.take(&frame).await?).is_err() {
                    return Ok(());
                }
                if requests.send(append.into_request()?).await.is_err() {
                    // The session ended with a conflict or a higher vote, which was answered.
                    return Ok(());
                }
            }
            Ok(())
        };
        let write = async move {
            while let Some(answer) = answers.next().await {
                drop(answered.try_recv());
                let response = match answer {
                    Ok(result) => ResponseV1::StreamAppend(result.into()),
                    Err(fatal) => ResponseV1::Failed(fatal.to_string()),
                };
                writer.write_all(&frame::encode("response", 0, &response)?).await?;
            }
            Ok(())
        };
        // Whichever side ends, the session is over; answers that are still due are written first.
        let (read, write) = tokio::join!(read, write);
        read.and(write)
    }
}

/// Room for what is worked on for one connection.
struct Places(Arc<Semaphore>);

impl Places {
    fn new() -> Self {
        Self(Arc::new(Semaphore::new(IN_WORK_BYTES_MAX)))
    }

    /// Waits until there is room for the request in `frame`. It keeps that until the place is dropped.
    async fn take(&self, frame: &Frame) -> io::Result<OwnedSemaphorePermit> {
        const { assert!(frame::FRAME_BYTES_MAX <= IN_WORK_BYTES_MAX) };
        let bytes = u32::try_from(frame.body.len().max(QUESTION_BYTES_MIN)).map_err(io::Error::other)?;
        Arc::clone(&self.0).acquire_many_owned(bytes).await.map_err(io::Error::other)
    }
}
