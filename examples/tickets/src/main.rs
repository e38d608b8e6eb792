//! A ticket shop on three nodes, without a database or a message broker: `cargo run -- dev`.
//! Its page is `index.html`, and `seat_map` keeps that up to date.

use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use axum::extract::{FromRequestParts, Path, Query};
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::response::{Html, Response};
use axum::routing::{get, post, put};
use axum::{Json, Router};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use hearth::{
    App, Code, Error, Id, Index, Job, Once, Queue, Result, Role, Store, Table, Transaction,
};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[derive(Serialize, Deserialize)]
struct Account {
    email: String,
    token_hash: String,
}

#[derive(Serialize, Deserialize)]
struct Show {
    seats: u32,
    hold_seconds: u32,
}

/// A ticket that is not sold is a hold, and expires.
#[derive(Serialize, Deserialize)]
struct Ticket {
    show: String,
    seat: u32,
    buyer: Id,
    is_sold: bool,
}

#[derive(Serialize, Deserialize)]
struct Confirmation {
    email: String,
    show: String,
    seats: Vec<u32>,
}

const ACCOUNTS: Table<Account, Id> = Table::new("accounts/");
const BY_EMAIL: Index<Account, Id, String> = ACCOUNTS.unique(&["email"]);
const BY_TOKEN: Index<Account, Id, String> = ACCOUNTS.unique(&["token_hash"]);
const SHOWS: Table<Show> = Table::new("shows/");
const TICKETS: Table<Ticket, Id> = Table::new("tickets/");
const BY_SEAT: Index<Ticket, Id, (String, u32)> = TICKETS.unique(&["show", "seat"]);
const BY_BUYER: Index<Ticket, Id, (Id, String)> = TICKETS.index(&["buyer", "show"]);
const BY_STATE: Index<Ticket, Id, (String, bool)> = TICKETS.index(&["show", "is_sold"]);
const CONFIRMATIONS: Queue<Confirmation> = Queue::new("confirmations");
/// The number of confirmations that were sent for each show.
const SENT: Table<i64> = Table::new("sent/");

const SEATS_PER_BUYER_MAX: usize = 4;
const PAGE_ENTRIES: usize = 20;

// With glibc's allocator, lasting load can double the memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let router = Router::new()
        .route("/", get(Html(include_str!("index.html"))))
        .route("/live.js", get(hearth::live_script))
        .route("/accounts", post(sign_up))
        .route("/shows/{show}", put(announce).route_layer(Role::Write).get(sales))
        .route("/shows/{show}/alias", get(own_alias))
        .route("/shows/{show}/map", get(seat_map))
        .route("/shows/{show}/seats", get(taken_seats))
        .route("/shows/{show}/seats/{seat}", put(hold).delete(release))
        .route("/shows/{show}/purchases", post(purchase));
    App::new("tickets", env!("CARGO_PKG_VERSION"))
        .table(SHOWS)
        .table(SENT)
        .index(BY_EMAIL)
        .index(BY_TOKEN)
        .index(BY_SEAT)
        .index(BY_BUYER)
        .index(BY_STATE)
        .worker(CONFIRMATIONS, 16, confirm)
        .serve(router)
        .setup(async |app, (), node| {
            let opera = Show { seats: 60, hold_seconds: 20 };
            match node.store().insert(SHOWS.key("opera"), &opera).await {
                Err(error) if error.code() != Code::Duplicate => Err(error.into()),
                _ => Ok(app),
            }
        })
        .dev(|cluster| {
            let pages = cluster.addresses.iter().map(|node| format!("http://{node} in a browser"));
            cluster.examples.extend(pages);
            cluster.examples.push("a restart with --kill-leader-every 10s".to_owned());
            Ok(())
        })
        .main()
}

/// Sends the seat map as a server-sent event, and again whenever it changes on any node. All visitors
/// of a node share one run of the query.
async fn seat_map(store: Store, Path(show): Path<String>) -> Result<Response> {
    Ok(hearth::sse(store.live_shared(read_seat_map, show).await?))
}

async fn read_seat_map(tx: &Transaction, name: String) -> Result<Value> {
    let show = tx.get(SHOWS.key(&name)).await?.ok_or_else(Error::not_found)?;
    // A later visitor gets the same result, so it must have the end of a hold, and not the time left.
    let now = UNIX_EPOCH.elapsed().map_err(Error::internal)?;
    let tickets = tx.list(BY_SEAT.within(&name)).await?;
    let tickets = Vec::from_iter(tickets.iter().map(|ticket| {
        json!({
            "seat": ticket.value.seat,
            "is_sold": ticket.value.is_sold,
            "buyer": alias(ticket.value.buyer, &name),
            "expires_at_ms": ticket.expires_in.map(|left| (now + left).as_millis()),
        })
    }));
    Ok(json!({"show": show, "tickets": tickets}))
}

/// Returns the name by which a page finds its own tickets in the map. Everyone sees the map, and must
/// not recognize a buyer in another show.
fn alias(buyer: Id, show: &str) -> String {
    hash(&format!("{buyer} {show}"))
}

async fn own_alias(buyer: Buyer, Path(show): Path<String>) -> String {
    alias(buyer.id, &show)
}

/// Returns the token of a new account.
async fn sign_up(store: Store, email: String) -> Result<String> {
    if !email.contains('@') || !email.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(Error::new(Code::InvalidBody, "send an email address"));
    }
    let token = format!("{:032x}", rand::random::<u128>());
    let account = Account { email: email.to_lowercase(), token_hash: hash(&token) };
    match store.insert(ACCOUNTS.key(Id::new()), &account).await {
        Err(error) if error.is_duplicate(BY_EMAIL) => {
            Err(Error::new(Code::Duplicate, "this address is taken"))
        }
        result => result.map(|_| token),
    }
}

fn hash(token: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, token.as_bytes()))
}

/// The account whose token a request has.
struct Buyer {
    id: Id,
    email: String,
}

impl<S: Sync> FromRequestParts<S> for Buyer {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self> {
        let store = Store::from_request_parts(parts, state).await?;
        let unknown = || Error::new(Code::Unauthenticated, "send the token of your account");
        let header = parts.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = header.and_then(|text| text.strip_prefix("Bearer ")).ok_or_else(unknown)?;
        let account = store.list(BY_TOKEN.equal(hash(token))).first().await?.ok_or_else(unknown)?;
        Ok(Self { id: account.name, email: account.value.email })
    }
}

async fn announce(store: Store, Path(name): Path<String>, Json(show): Json<Show>) -> Result<()> {
    store.put(SHOWS.key(name), &show).await.map(drop)
}

/// Reserves a seat. When the hold expires, the indexes release the seat and the buyer's limit.
async fn hold(store: Store, buyer: Buyer, Path((show, seat)): Path<(String, u32)>) -> Result<()> {
    let ticket = Ticket { show, seat, buyer: buyer.id, is_sold: false };
    let held = store.transact(async |tx| {
        let show = tx.get(SHOWS.key(&ticket.show)).await?;
        let show = show.filter(|it| (1..=it.seats).contains(&seat)).ok_or_else(Error::not_found)?;
        let owned = tx.list(BY_BUYER.equal((buyer.id, &ticket.show))).await?;
        // The response to an earlier request may have been lost.
        if owned.iter().any(|owned| owned.value.seat == seat) {
            return Ok(());
        }
        if owned.len() >= SEATS_PER_BUYER_MAX {
            let detail = format!("a buyer may have {SEATS_PER_BUYER_MAX} seats for a show");
            return Err(Error::new(Code::OutOfBounds, detail));
        }
        let hold_time = Duration::from_secs(show.hold_seconds.into());
        tx.insert(TICKETS.key(Id::new()), &ticket).ttl(hold_time);
        Ok(())
    });
    match held.await {
        Err(error) if error.is_duplicate(BY_SEAT) => {
            Err(Error::new(Code::Duplicate, "this seat is taken"))
        }
        result => result,
    }
}

/// Gives up the buyer's hold on a seat, if there is one.
async fn release(
    store: Store,
    buyer: Buyer,
    Path((show, seat)): Path<(String, u32)>,
) -> Result<()> {
    store
        .transact(async |tx| {
            for ticket in tx.list(BY_SEAT.equal((&show, seat))).await? {
                if ticket.value.buyer == buyer.id && !ticket.value.is_sold {
                    tx.delete(TICKETS.key(ticket.name));
                }
            }
            Ok(())
        })
        .await
}

/// Buys the seats that are held, and returns them. A request that is repeated with its
/// `Idempotency-Key` gets the same response.
async fn purchase(
    buyer: Buyer,
    Path(show): Path<String>,
    Once(once, ()): Once,
) -> Result<Json<Vec<u32>>> {
    let seats = once.transact(buyer.id, async |tx| {
        let mut seats = Vec::new();
        for ticket in tx.list(BY_BUYER.equal((buyer.id, &show))).await? {
            if !ticket.value.is_sold {
                seats.push(ticket.value.seat);
                let sold = Ticket { is_sold: true, ..ticket.value };
                tx.put(TICKETS.key(ticket.name), &sold).no_ttl();
            }
        }
        if seats.is_empty() {
            return Err(Error::new(Code::PreconditionFailed, "hold a seat first"));
        }
        let confirmation = Confirmation { email: buyer.email.clone(), show: show.clone(), seats };
        tx.enqueue(CONFIRMATIONS, &confirmation);
        Ok(confirmation.seats)
    });
    seats.await.map(Json)
}

/// Writes a mail to `outbox/` at least once, and counts it exactly once. The ID of the job lets the
/// receiver recognize a repetition.
async fn confirm(job: Job, Confirmation { email, show, seats }: Confirmation) -> Result<()> {
    let mail = format!("To: {email}\nSubject: Your tickets\n\nSeats {seats:?} for {show}\n");
    tokio::fs::create_dir_all("outbox").await.map_err(Error::internal)?;
    tokio::fs::write(format!("outbox/{}.eml", job.id()), mail).await.map_err(Error::internal)?;
    job.transact(async |tx| {
        tx.add(SENT.key(&show), 1);
        Ok(())
    })
    .await
}

#[derive(Deserialize)]
struct Page {
    #[serde(default)]
    offset: usize,
}

/// Returns a page of the seats that are held or sold, in order. It always agrees with its total.
async fn taken_seats(
    store: Store,
    Path(show): Path<String>,
    Query(page): Query<Page>,
) -> Result<Json<Value>> {
    let taken = BY_SEAT.within(&show);
    store
        .transact(async |tx| {
            let tickets = tx.list(&taken).offset(page.offset).limit(PAGE_ENTRIES).await?;
            let seats = Vec::from_iter(tickets.iter().map(|ticket| ticket.value.seat));
            Ok(Json(json!({"seats": seats, "total": tx.list(&taken).count().await?})))
        })
        .await
}

async fn sales(store: Store, Path(show): Path<String>) -> Result<Json<Value>> {
    store
        .transact(async |tx| {
            Ok(Json(json!({
                "seats": tx.get(SHOWS.key(&show)).await?.ok_or_else(Error::not_found)?.seats,
                "held": tx.list(BY_STATE.equal((&show, false))).count().await?,
                "sold": tx.list(BY_STATE.equal((&show, true))).count().await?,
                "confirmations": tx.get(SENT.key(&show)).await?.unwrap_or(0),
            })))
        })
        .await
}
