//! Which of flag, context and default counts. What variables add is in `tests/process.rs`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::commands::failure::Failure;
use crate::commands::tests::{ran, without_environment};
use crate::commands::usage::parse;
use crate::responder::{Responder, json};

/// Runs `hearth LINE` with the contexts in `file`.
async fn hearth(file: &Path, line: &str) -> (String, Result<(), Failure>) {
    let mut cli = parse(without_environment(), ["hearth"].into_iter().chain(line.split(' '))).unwrap();
    cli.connection.contexts = Some(file.to_owned());
    let (_, notes, result) = ran(cli).await;
    (notes, result)
}

fn write(file: &Path, text: &str, mode: u32) {
    fs::write(file, text).unwrap();
    fs::set_permissions(file, Permissions::from_mode(mode)).unwrap();
}

/// The token that each request had.
fn tokens(server: &Responder) -> Vec<String> {
    let token = |headers: &[String]| {
        let found = headers.iter().find_map(|header| header.strip_prefix("authorization: Bearer "));
        found.unwrap_or("none").to_owned()
    };
    server.asked().iter().map(|asked| token(&asked.headers)).collect()
}

#[tokio::test]
async fn what_is_typed_goes_over_the_context_option_by_option() {
    let folder = tempfile::tempdir().unwrap();
    let (file, token) = (folder.path().join("contexts.toml"), folder.path().join("a.token"));
    let answers = || (0..5).map(|_| json("1")).collect();
    let (a, b) = (Responder::start(answers()).await, Responder::start(answers()).await);
    write(&token, "of-a\n", 0o600);
    let text = format!(
        "current = \"a\"\n[context.a]\nendpoints = [\"{}\"]\ntoken_file = {token:?}\n[context.b]\nendpoints = [\"{}\"]\n",
        a.endpoint, b.endpoint
    );
    write(&file, &text, 0o600);

    // Other nodes than those of the context do not get its token.
    for line in ["cpu", "--context b cpu", &format!("cpu --endpoints {}", b.endpoint)] {
        let (notes, result) = hearth(&file, line).await;
        result.unwrap();
        assert_eq!(notes, "", "{line}");
    }
    let (notes, result) = hearth(&file, "cpu --token typed").await;
    result.unwrap();
    let expected = "hearth: others on this machine can see --token: HEARTH_TOKEN or --token-file hides it\n";
    assert_eq!(notes, expected);
    assert_eq!(
        (tokens(&a), tokens(&b)),
        (vec!["of-a".into(), "typed".into()], vec!["none".into(), "none".into()])
    );

    let (_, result) = hearth(&file, "--context c cpu").await;
    assert_eq!(result.unwrap_err().to_string(), "there is no context \"c\", only a, b");
    write(&file, "current = \"a\"\n[context.a]\nendpoint = \"x:1\"\n", 0o600);
    let (_, result) = hearth(&file, "cpu").await;
    let expected = format!("{}, line 3: unknown field `endpoint`", file.display());
    let error = result.unwrap_err().to_string();
    assert!(error.starts_with(&expected), "{error}");
    // What asks no cluster does not care.
    hearth(&file, "completions bash").await.1.unwrap();
}

#[tokio::test]
async fn a_file_that_holds_no_secret_token_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let (file, token) = (folder.path().join("none"), folder.path().join("t"));
    let shown = token.display();
    let line = format!("cpu --endpoints 127.0.0.1:1 --token-file {shown}");
    for (text, expected) in [
        (None, format!("cannot read the token in {shown}: No such file or directory (os error 2)")),
        (Some(" \n".to_owned()), format!("{shown} holds no token: it is empty")),
        (Some("x".repeat(4097)), format!("{shown} holds no token: it has more than 4096 bytes")),
        (Some("two\nlines".to_owned()), "the token holds a character that no token has".to_owned()),
    ] {
        if let Some(text) = text {
            write(&token, &text, 0o600);
        }
        let (notes, result) = hearth(&file, &line).await;
        assert_eq!((notes.as_str(), result.unwrap_err().to_string()), ("", expected));
    }

    let server = Responder::start(vec![json("1")]).await;
    write(&token, "good", 0o640);
    let (notes, result) =
        hearth(&file, &format!("cpu --endpoints {} --token-file {shown}", server.endpoint)).await;
    result.unwrap();
    assert_eq!(notes, format!("hearth: others may read the token in {shown}: chmod 600 {shown}\n"));
    assert_eq!(tokens(&server), ["good"]);
}

#[tokio::test]
async fn a_certificate_and_its_key_are_given_together() {
    let none = Path::new("/no/such/file");
    for (line, expected) in [
        ("cpu --cert c.crt", "--cert needs its key: --key FILE"),
        ("cpu --key c.key", "--key needs its certificate: --cert FILE"),
        ("cpu --context prod", "there is no context \"prod\", none at all"),
    ] {
        let (_, result) = hearth(none, line).await;
        assert_eq!(result.unwrap_err().to_string(), expected);
    }
}
