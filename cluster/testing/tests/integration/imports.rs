//! Checks that modules have no import cycles, so that each can be read after its dependencies.
//! Re-exports (`pub use`) do not count as dependencies.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// Source text by module path, such as `crate::request::app`.
type Sources = BTreeMap<String, String>;
type Imports = BTreeMap<String, BTreeSet<String>>;

#[test]
fn modules_have_no_import_cycles() {
    for crate_dir in [
        "client-cli",
        "client-cli/client",
        "client-cli/workload",
        "cluster/testing",
        "monitoring",
        "node",
        "node/api",
        "raft",
    ] {
        let mut sources = Sources::new();
        read_sources(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(crate_dir).join("src"),
            "crate",
            &mut sources,
        );
        let cycle = find_cycle(parse_imports(&sources));
        assert!(cycle.is_empty(), "{crate_dir}/src: {} → {}", cycle.join(" → "), cycle[0]);
    }
}

/// The top-level modules of `raft/src`, lowest layer first. See the table in its `lib.rs`.
const RAFT_LAYERS: &str = "sys threads telemetry codec command types value_log state mvcc watch \
    storage clock transport consensus membership store recovery";

/// The top-level modules of `node/src`, lowest layer first. Modules that are joined by `|` may not
/// import each other. See the table in `docs/internals/architecture.md`.
const NODE_LAYERS: &str = "sys addresses allocator audit limits reaper runtime security compute \
    backups request server http|etcd recovery dev config node";

#[test]
fn raft_modules_import_only_lower_layers() {
    assert_layers("raft", RAFT_LAYERS);
}

#[test]
fn node_modules_import_only_lower_layers() {
    assert_layers("node", NODE_LAYERS);
}

fn assert_layers(crate_dir: &str, layers: &str) {
    let rank = |name: &str| {
        layers.split_whitespace().position(|layer| layer.split('|').any(|module| module == name))
    };
    for (module, code) in production_code(crate_dir) {
        let layer = module.split("::").nth(1).unwrap();
        assert!(rank(layer).is_some(), "add {layer} to the layers of {crate_dir}");
        for path in code.split("crate::").skip(1) {
            // `crate::{a, b::c}` names several modules.
            let paths = match path.strip_prefix('{') {
                Some(group) => group.split(';').next().unwrap().split(',').collect(),
                None => vec![path],
            };
            for path in paths {
                let target =
                    path.trim().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
                assert!(
                    target == layer || rank(target) < rank(layer),
                    "{crate_dir}: {module} imports {target}, which is not a lower layer"
                );
            }
        }
    }
}

#[test]
fn raft_state_uses_neither_openraft_nor_io() {
    for (module, code) in production_code("raft") {
        if module.split("::").nth(1) == Some("state") {
            // `std::io` is allowed for the errors of the value log.
            for name in ["openraft", "tokio", "sled", "std::fs", "std::net"] {
                assert!(!code.contains(name), "{module} uses {name}");
            }
        }
    }
}

/// Returns the modules of a crate, without their comments and tests.
fn production_code(crate_dir: &str) -> Sources {
    let mut sources = Sources::new();
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../{crate_dir}/src"));
    read_sources(&directory, "crate", &mut sources);
    sources.retain(|module, _| module != "crate" && !module.starts_with("crate::testing"));
    for text in sources.values_mut() {
        let code = text.split("\nmod tests {").next().unwrap().lines();
        let code: Vec<&str> = code.filter(|line| !line.trim().starts_with("//")).collect();
        *text = code.join("\n");
    }
    sources
}

#[test]
fn detects_import_cycle() {
    let texts = [
        ("crate", "\nuse std::fmt;"),
        ("crate::a", "\nuse crate::b;"),
        ("crate::b", "\nuse crate::{\n    C as D,\n    b::c::{self},\n};"),
        ("crate::b::c", "\npub use super::d;\nuse super::{Of, d};"),
        ("crate::b::d", "\nuse std::fmt;"),
    ];
    let texts = texts.map(|(module, text)| (module.to_owned(), text.to_owned()));
    assert_eq!(find_cycle(parse_imports(&texts.into())), ["crate::b", "crate::b::c"]);
}

/// Reads every source file under `directory`, which contains `module`.
fn read_sources(directory: &Path, module: &str, sources: &mut Sources) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let module = match path.file_stem().unwrap().to_str().unwrap() {
            // Binaries are separate crates.
            "bin" | "tests" => continue,
            "lib" | "mod" => module.to_owned(),
            name => format!("{module}::{name}"),
        };
        if path.is_dir() {
            read_sources(&path, &module, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.insert(module, fs::read_to_string(&path).unwrap());
        }
    }
}

fn parse_imports(sources: &Sources) -> Imports {
    let imports_of = |(module, text): (&String, &String)| {
        let uses = text.split("\nuse ").skip(1).filter_map(|rest| rest.split(';').next());
        let paths = uses.flat_map(|tree| {
            let (head, names) = tree.split_once('{').unwrap_or(("", tree));
            let names =
                names.split([',', '{', '}']).filter_map(|name| name.split_whitespace().next());
            names.map(move |name| format!("{head}{name}"))
        });
        let targets = paths
            .map(|path| resolve_module(module, &path, sources))
            .filter(|target| target != module);
        (module.clone(), targets.collect())
    };
    sources.iter().map(imports_of).collect()
}

/// Resolves a `use` path in `module` to the module that it imports from. External paths resolve to
/// `module` itself.
fn resolve_module(module: &str, path: &str, sources: &Sources) -> String {
    let (mut base, mut path) = (module, path);
    while let Some(rest) = path.strip_prefix("super::") {
        (base, path) = (base.rsplit_once("::").unwrap().0, rest);
    }
    let mut resolved =
        if path.starts_with("crate::") { path.to_owned() } else { format!("{base}::{path}") };
    while !sources.contains_key(&resolved) {
        resolved.truncate(resolved.rfind("::").unwrap());
    }
    resolved
}

/// Returns the modules of one import cycle in order, or an empty list if there is none.
fn find_cycle(mut imports: Imports) -> Vec<String> {
    // A module that imports none of the remaining modules cannot be part of a cycle.
    let mut count = usize::MAX;
    while imports.len() < count {
        count = imports.len();
        let remaining: BTreeSet<String> = imports.keys().cloned().collect();
        imports.retain(|_, targets| !targets.is_disjoint(&remaining));
    }
    let Some(mut module) = imports.keys().next() else {
        return Vec::new();
    };
    let mut path: Vec<String> = Vec::new();
    // Every remaining module imports another remaining module, so the walk must revisit one.
    loop {
        if let Some(start) = path.iter().position(|visited| visited == module) {
            return path.split_off(start);
        }
        path.push(module.clone());
        module = imports[module].iter().find(|next| imports.contains_key(*next)).unwrap();
    }
}
