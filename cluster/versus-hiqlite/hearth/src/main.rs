use axum::{Router, extract::Path, routing::get};
use hearth::{App, Error, Result, Store, Table};

const LINKS: Table<String> = Table::new("links/");

fn main() -> std::process::ExitCode {
    let routes = Router::new().route("/links/{name}", get(read).put(write));
    App::new("links", "0").serve(routes).single_address().main()
}

async fn write(store: Store, Path(name): Path<String>, url: String) -> Result<()> {
    store.put(LINKS.key(name), &url).await.map(drop)
}

async fn read(store: Store, Path(name): Path<String>) -> Result<String> {
    Ok(store.get(LINKS.key(name)).await?.ok_or_else(Error::not_found)?.value)
}
