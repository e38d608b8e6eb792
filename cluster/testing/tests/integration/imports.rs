//! No file imports another one in a circle: each can be read after those that it needs. What a module only hands on
//! (`pub use`) it does not need, and does not count.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// By the paths of modules, such as `crate::http::app`.
type Texts = BTreeMap<String, String>;
type Imports = BTreeMap<String, BTreeSet<String>>;

#[test]
fn no_files_import_each_other_in_a_circle() {
    for of in ["client-cli", "cluster/testing", "monitoring", "node", "raft"] {
        let mut texts = Texts::new();
        read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(of).join("src"), "crate", &mut texts);
        let circle = circle(imports(&texts));
        assert!(circle.is_empty(), "{of}/src: {} → {}", circle.join(" → "), circle[0]);
    }
}

#[test]
fn a_circle_is_found() {
    let texts = [
        ("crate", "\nuse std::fmt;"),
        ("crate::a", "\nuse crate::b;"),
        ("crate::b", "\nuse crate::{\n    C as D,\n    b::c::{self},\n};"),
        ("crate::b::c", "\npub use super::d;\nuse super::{Of, d};"),
        ("crate::b::d", "\nuse std::fmt;"),
    ];
    let texts = texts.map(|(module, text)| (module.to_owned(), text.to_owned()));
    assert_eq!(circle(imports(&texts.into())), ["crate::b", "crate::b::c"]);
}

/// Adds the text of each file below `folder`, whose module is `module`.
fn read(folder: &Path, module: &str, texts: &mut Texts) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let module = match path.file_stem().unwrap().to_str().unwrap() {
            // Programs are crates of their own.
            "bin" | "tests" => continue,
            "lib" | "mod" => module.to_owned(),
            name => format!("{module}::{name}"),
        };
        if path.is_dir() {
            read(&path, &module, texts);
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            texts.insert(module, fs::read_to_string(&path).unwrap());
        }
    }
}

fn imports(texts: &Texts) -> Imports {
    let of = |(module, text): (&String, &String)| {
        let uses = text.split("\nuse ").skip(1).filter_map(|rest| rest.split(';').next());
        let paths = uses.flat_map(|tree| {
            let (head, names) = tree.split_once('{').unwrap_or(("", tree));
            let names = names.split([',', '{', '}']).filter_map(|name| name.split_whitespace().next());
            names.map(move |name| format!("{head}{name}"))
        });
        let targets = paths.map(|path| target(module, &path, texts)).filter(|target| target != module);
        (module.clone(), targets.collect())
    };
    texts.iter().map(of).collect()
}

/// The module that `path` leads to in a `use` of `module`; that one itself when it leads out of the crate.
fn target(module: &str, path: &str, texts: &Texts) -> String {
    let (mut within, mut path) = (module, path);
    while let Some(rest) = path.strip_prefix("super::") {
        (within, path) = (within.rsplit_once("::").unwrap().0, rest);
    }
    let mut found = if path.starts_with("crate::") { path.to_owned() } else { format!("{within}::{path}") };
    while !texts.contains_key(&found) {
        found.truncate(found.rfind("::").unwrap());
    }
    found
}

/// Modules of which each imports the next one, and the last the first.
fn circle(mut imports: Imports) -> Vec<String> {
    // Who imports nobody that is left is in no circle.
    let mut count = usize::MAX;
    while imports.len() < count {
        count = imports.len();
        let left: BTreeSet<String> = imports.keys().cloned().collect();
        imports.retain(|_, targets| !targets.is_disjoint(&left));
    }
    let Some(mut module) = imports.keys().next() else { return Vec::new() };
    let mut way: Vec<String> = Vec::new();
    // Each imports another one of these, so that the way comes back.
    loop {
        if let Some(begin) = way.iter().position(|passed| passed == module) {
            return way.split_off(begin);
        }
        way.push(module.clone());
        module = imports[module].iter().find(|next| imports.contains_key(*next)).unwrap();
    }
}
