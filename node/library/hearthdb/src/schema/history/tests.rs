use super::*;

/// Parses `VERSION`, or `VERSION/DECLARATIONS/EXECUTABLE`.
fn identity(text: &str) -> Identity {
    let parts = Vec::from_iter(text.split('/'));
    let part = |position: usize| Some((*parts.get(position).unwrap_or(&text)).to_owned());
    Identity {
        version: parts[0].to_owned(),
        declarations: part(1),
        all_declarations: part(1),
        executable: part(2),
    }
}

/// Starts the builds in turn, on a single node that has run the `old_versions` with Hearth 0.7.0.
fn history(old_versions: &str, builds: &str) -> History {
    let mut history = History::new(Vec::new(), old_versions.split_whitespace());
    for build in builds.split_whitespace().map(identity) {
        assert!(!history.is_stale(&build, Unit::Release), "{build:?} in {builds}");
        history.start(&build, 1);
        history.detect_rollback(&BTreeSet::new());
    }
    history
}

fn is_newest(builds: &[Build], own: &Identity) -> bool {
    later_releases(builds, own).is_empty()
}

#[test]
fn two_later_releases_with_other_declarations_make_one_stale() {
    // The results are for its routes, and for its backfills.
    for (old_versions, builds, own, expected) in [
        ("", "1 2", "1", [false, false]),
        ("", "1 2 3", "1", [true, true]),
        ("", "1 2 3", "2", [false, false]),
        ("", "1 2 3", "1/1/rebuilt", [true, true]),
        ("", "1 2 3", "1/edited/rebuilt", [true, true]),
        ("", "1 2 3", "4/1/4", [false, false]),
        ("", "1 2/1/2 3", "1", [false, false]),
        ("", "1 2 3/1/3", "1", [false, false]),
        ("", "1 2 1 3 1 4", "1", [false, false]),
        ("", "1 2 1 3 4", "2", [true, true]),
        ("", "1 2 1 2 3", "1", [true, true]),
        ("", "1 2 3 2 3", "1", [true, true]),
        ("", "1 2 3 2", "1", [false, false]),
        ("", "0/a/1 0/b/2 0/c/3", "0/a/1", [true, true]),
        ("", "0/a/1 0/b/2 0/c/3", "0/a/rebuilt", [true, true]),
        ("", "0/a/1 0/a/2 0/a/3", "0/a/1", [false, false]),
        ("", "0/a/1 0/b/2 0/b/3", "0/a/1", [false, true]),
        ("", "0/a/1 0/b/2 0/b/3 0/a/1", "0/a/1", [false, true]),
        ("", "0/a/1 0/b/2 0/a/1 0/b/3", "0/a/1", [false, false]),
        ("1 2 1 3", "", "1", [true, true]),
        ("1 2", "2", "1", [false, false]),
        ("1 2", "1 2 3", "1", [true, true]),
        ("0", "0/a/1 0/b/2 0/c/3", "0/a/1", [true, true]),
    ] {
        let history = history(old_versions, builds);
        let actual =
            [Unit::Release, Unit::Build].map(|unit| history.is_stale(&identity(own), unit));
        assert_eq!(actual, expected, "{own} after {old_versions} | {builds}");
    }
}

#[test]
fn the_newest_release_is_the_last_to_be_listed() {
    // The second result is whether it writes the catalog.
    for (builds, own, expected) in [
        ("1 2", "2", [true, true]),
        ("1 2 1", "1", [false, false]),
        ("1 2 1/1/rebuilt", "2", [true, false]),
        ("1 2 1 3", "3", [true, true]),
        ("0/a/1 0/a/2", "0/a/1", [true, true]),
        ("0/a/1 0/b/2", "0/a/1", [false, false]),
        ("0/a/1 0/b/2 0/a/3", "0/a/3", [false, true]),
        ("1.10 1.9", "1.9", [false, true]),
        ("1.0 2.0 1.0 1.1", "1.1", [false, true]),
        ("2027.1 1.0 1.1", "1.1", [true, true]),
        ("b a", "a", [true, true]),
    ] {
        let history = history("", builds);
        let own = identity(own);
        let actual = [is_newest(&history.builds, &own), history.owns_catalog(&own)];
        assert_eq!(actual, expected, "{own:?} after {builds}");
    }
    assert!(is_newest(&[], &identity("1")));
}

#[test]
fn a_release_that_never_started_does_not_count() {
    let mut history = history("", "a");
    history.list(&identity("b"));
    history.list(&identity("c"));
    assert!(!history.is_stale(&identity("a"), Unit::Build));
    assert!(!is_newest(&history.builds, &identity("a")));
    history.start(&identity("b"), 1);
    assert!(is_newest(&history.builds, &identity("b")));
}

#[test]
fn a_rollback_waits_for_the_members_that_run() {
    let mut history = history("", "1");
    history.start(&identity("2"), 2);
    history.detect_rollback(&BTreeSet::new());
    assert!(!history.is_rolled_back(&identity("2")));
    history.detect_rollback(&BTreeSet::from([2]));
    assert!(history.is_rolled_back(&identity("2")));
}

#[test]
fn a_setup_is_assumed_to_declare_what_it_did() {
    let before_setup = |executable: &str| Identity {
        all_declarations: None,
        ..identity(&format!("0/none/{executable}"))
    };
    let after_setup = |executable: &str, declarations: &str| Identity {
        all_declarations: Some(declarations.to_owned()),
        ..before_setup(executable)
    };
    let mut history = History::default();
    for (executable, declarations) in [("1", "a"), ("2", "b"), ("3", "c")] {
        history.list(&before_setup(executable));
        history.start(&after_setup(executable, declarations), 1);
    }
    assert_eq!(history.builds.len(), 3);
    assert!(history.is_stale(&before_setup("1"), Unit::Release));
    assert!(!history.is_stale(&before_setup("rebuilt"), Unit::Release));
    history.list(&before_setup("rebuilt"));
    assert!(history.is_stale(&after_setup("rebuilt", "a"), Unit::Release));
}

#[test]
fn a_full_list_drops_rebuilds_before_releases() {
    let mut history = history("", "1 2");
    for build in 0..BUILDS_MAX {
        history.start(&identity(&format!("3/3/{build}")), 1);
    }
    assert_eq!(history.builds.len(), BUILDS_MAX);
    assert!(history.is_stale(&identity("1"), Unit::Release));
}

#[test]
fn only_the_latest_releases_keep_their_names() {
    let json = r#"{"t/":{"fields":{"a":{"variants":["B"]},"c":{}}}}"#;
    let names: TableNames = serde_json::from_str(json).unwrap();
    assert_eq!(serde_json::to_string(&names).unwrap(), json, "the format is frozen");
    let mut history = History::default();
    for release in 0..20 {
        for build in 0..2 {
            history.describe(&identity(&format!("{release}/a/{build}")), &names);
        }
    }
    let later = later_releases(&history.builds, &identity("0/a/0"));
    let described = later.iter().filter(|it| **it == names).count();
    assert_eq!([later.len(), described], [19, DESCRIBED_RELEASES_MAX]);
}
