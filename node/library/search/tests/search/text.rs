//! Stems, HTML and pasted titles.

use hearth::testing::Cluster;
use hearth::{App, Result};
use hearthdb_search::{Fragment, Search};

use crate::{NOTES, Note, config, declare, note, put_all};

const PLAIN: Search<Note, u64> = Search::new(NOTES, &["title"]);
const ENGLISH: Search<Note, u64, u64> =
    Search::new(NOTES, &["title::html"]).scoped_by("user").language("english");
const FRENCH: Search<Note, u64> = Search::new(NOTES, &["title"]).language("french");

async fn start_with_titles(titles: &[&str]) -> Cluster {
    let app = || declare(declare(declare(App::new("test", "0"), PLAIN), ENGLISH), FRENCH);
    let cluster = Cluster::start_with(1, app, config()).await.unwrap();
    put_all(&cluster.store(0), (0..).zip(titles.iter().map(|it| note(0, it))).collect()).await;
    cluster
}

fn marked(fragments: Vec<Fragment>) -> String {
    let mark = |it: Fragment| if it.is_match { format!("[{}]", it.text) } else { it.text };
    fragments.into_iter().map(mark).collect()
}

#[tokio::test]
async fn stems_and_html_agree_with_the_highlights() -> Result<()> {
    let cluster = start_with_titles(&[
        "<blockquote>Compiled <b>log</b> entries</blockquote><script>hidden</script>",
        "<p>Running compilers &amp; caf&eacute;s</p>",
        "accident",
        "Les idées développées",
    ])
    .await;
    let store = cluster.store(0);
    for (search, text, expected) in [
        (ENGLISH.within(0), "compilers ", "Running [compilers] & cafés|[Compiled] log entries"),
        (ENGLISH.within(0), r#""compiling logs entry""#, "[Compiled log entries]"),
        (ENGLISH.within(0), "compile -runs", "[Compiled] log entries"),
        (ENGLISH.within(0), "cafe runni", "[Running] compilers & [cafés]"),
        (ENGLISH.within(0), "blockquote or hidden or amp or accidentally", ""),
        (ENGLISH.within(1), "compilers", ""),
        (FRENCH, "développer idée ", "Les [idées] [développées]"),
        (FRENCH, "developpees ", "Les idées [développées]"),
        (PLAIN, "compiling ", ""),
    ] {
        let hits = search.find(&store, text).as_you_type().await?;
        let found = hits.iter().map(|hit| marked(hits.highlight_html(&hit.value.title)));
        assert_eq!(Vec::from_iter(found).join("|"), expected, "{text}");
    }
    Ok(())
}

#[tokio::test]
async fn a_sign_excludes_only_the_rows_without_it() -> Result<()> {
    let titles = ["rm", "rm rf", "rm-rf", "rm - rf", "rm --rf", "rm -rf in a script", "ls -rf"];
    let cluster = start_with_titles(&titles).await;
    for search in [PLAIN, ENGLISH.within(0)] {
        for (text, expected) in
            [("rm -rf", "[rm] -[rf] in a script|[rm]"), ("-rf", "ls -[rf]|rm -[rf] in a script")]
        {
            let hits = search.find(&cluster.store(0), text).await?;
            let found = hits.iter().map(|hit| marked(hits.highlight(&hit.value.title)));
            assert_eq!(Vec::from_iter(found).join("|"), expected, "{text}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_pasted_text_finds_its_row() -> Result<()> {
    let paragraph = String::from_iter((0..300).map(|number| format!("the word{number} of ")));
    let thai = "โรงแรมราคาถูกในกรุงเทพ".repeat(20);
    let titles = [
        "アプリケーションのインストール方法",
        "中华人民共和国个人信息保护法实施细则",
        "โรงแรมราคาถูกในกรุงเทพ",
        "The Lord of the Rings: The Fellowship of the Ring, the extended edition",
        "To be, or not to be - that is the “question”-mark of git push --force",
        "한국어 제목도 그대로 검색됩니다",
        "البحث عن عنوان طويل باللغة العربية",
        "Why rm -rf is faster than RF remotes at -40 degrees",
        "Raft -Paxos, -« Zab » and -\"the rest\" or -東京",
        "-Werror",
        &paragraph,
        &thai,
    ];
    // Each has a copy, so that there is something to rank.
    let cluster = start_with_titles(&titles.repeat(2)).await;
    for (id, title) in (0..).zip(titles) {
        for search in [PLAIN, ENGLISH.within(0)] {
            let hits = search.find(&cluster.store(0), title).await?;
            assert!(hits.iter().any(|hit| hit.name == id), "{title}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_text_without_a_word_finds_no_row() -> Result<()> {
    let cluster = start_with_titles(&["🎉", "?!", "Party 🎉"]).await;
    for (text, hits) in [("🎉", 0), ("?!", 0), ("Party 🎉", 1)] {
        assert_eq!(PLAIN.find(&cluster.store(0), text).await?.len(), hits, "{text}");
    }
    Ok(())
}
