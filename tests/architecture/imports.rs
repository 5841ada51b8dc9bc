//! The direction of imports. Cargo enforces it between crates, given their manifests. These tests
//! compare the manifests with the table in ARCHITECTURE.md, and check the modules of each crate.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use super::{in_all_crates, inside, module_of, read, sources};

/// The crates below the root, each with those that it depends on.
pub const CRATES: &[(&str, &[&str])] = &[
    (
        "audit",
        &[
            "base",
            "collective",
            "data",
            "diloco",
            "federation",
            "formats",
            "kernels",
            "model",
            "node",
            "page",
            "protocol",
            "run",
            "train",
        ],
    ),
    ("base", &[]),
    ("collective", &["base", "kernels"]),
    ("data", &["base"]),
    ("diloco", &["base", "collective", "data", "formats", "kernels", "model", "protocol", "train"]),
    (
        "federation",
        &[
            "base", "data", "diloco", "formats", "kernels", "model", "node", "page", "protocol",
            "run", "train",
        ],
    ),
    ("formats", &["base", "collective", "data", "kernels", "model"]),
    ("http", &[]),
    ("kernels", &["base"]),
    ("model", &["base", "data", "kernels"]),
    ("mpi", &["collective"]),
    (
        "node",
        &[
            "base",
            "collective",
            "data",
            "diloco",
            "http",
            "kernels",
            "model",
            "page",
            "protocol",
            "train",
        ],
    ),
    ("page", &["base"]),
    (
        "pool",
        &[
            "base",
            "collective",
            "data",
            "diloco",
            "federation",
            "formats",
            "http",
            "kernels",
            "model",
            "node",
            "page",
            "protocol",
            "run",
            "serve",
            "train",
        ],
    ),
    ("protocol", &["base"]),
    (
        "run",
        &[
            "base",
            "collective",
            "data",
            "diloco",
            "formats",
            "kernels",
            "model",
            "mpi",
            "node",
            "page",
            "protocol",
            "train",
        ],
    ),
    (
        "serve",
        &[
            "audit", "base", "data", "formats", "http", "kernels", "model", "node", "protocol",
            "run",
        ],
    ),
    ("train", &["base", "collective", "data", "formats", "kernels", "model"]),
    (
        "view",
        &[
            "base",
            "data",
            "diloco",
            "federation",
            "formats",
            "http",
            "model",
            "node",
            "page",
            "protocol",
            "run",
            "train",
        ],
    ),
    (
        "volunteer",
        &[
            "base",
            "diloco",
            "federation",
            "kernels",
            "node",
            "page",
            "protocol",
            "run",
            "train",
            "view",
        ],
    ),
];

/// The crates of single features. Each may import those before it, and no other crate imports one.
const LEAVES: [&str; 5] = ["audit", "serve", "pool", "view", "volunteer"];

/// Imports that cargo would allow: (where, what it may not name, why).
const FORBIDDEN: &[(&str, &[&str], &str)] = &[
    ("crates/protocol/src", &["files", "limits", "metrics"], "the protocol does no I/O"),
    ("crates/node/src", &["member"], "a node reaches its trainer only through the spool"),
    ("crates/kernels/src/ops", &["backend"], "a contract does not depend on its kernels"),
];

/// Who may name a backend. All other code receives a `&dyn Kernels`.
const BACKEND_USERS: &[&str] = &[
    "crates/audit/",
    "crates/collective/",
    "crates/federation/",
    "crates/kernels/",
    "crates/pool/",
    "crates/run/",
    "crates/serve/",
    "crates/volunteer/",
    "src/",
];

/// The dependencies in a crate's manifest, without those of its tests.
fn dependencies(name: &str) -> Vec<String> {
    let manifest = read(&Path::new("crates").join(name).join("Cargo.toml"));
    let manifest: toml::Table = manifest.parse().unwrap();
    manifest["dependencies"].as_table().unwrap().keys().cloned().collect()
}

/// The modules that the code in `text` names after `prefix`: `a` of `a::B`, and both of `{a, b}`.
fn modules_after(prefix: &str, text: &str) -> BTreeSet<String> {
    let code: String = text.lines().map(|line| line.split("//").next().unwrap()).collect();
    let ends_name = |c: char| !(c.is_alphanumeric() || c == '_');
    let mut found = BTreeSet::new();
    for rest in code.split(prefix).skip(1) {
        let paths = match rest.strip_prefix('{') {
            Some(group) => group.split('}').next().unwrap().split(',').collect(),
            None => vec![rest],
        };
        for path in paths {
            found.insert(path.trim().split(ends_name).next().unwrap().to_owned());
        }
    }
    found
}

/// The top-level modules of any crate that a file names.
fn imported_modules(path: &Path) -> BTreeSet<String> {
    let text = read(path);
    let mut found = modules_after("crate::", &text);
    for (name, _) in CRATES {
        found.extend(modules_after(&format!("neuroshard_{name}::"), &text));
    }
    found
}

/// The modules that are part of a cycle of imports, or that import one.
fn cyclic(mut imports: BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    loop {
        let left: Vec<String> = imports.keys().cloned().collect();
        imports.retain(|module, used| used.iter().any(|it| it != module && left.contains(it)));
        if imports.len() == left.len() {
            return left;
        }
    }
}

#[test]
fn crates_depend_only_on_those_below() {
    assert_eq!(fs::read_dir("crates").unwrap().count(), CRATES.len(), "list every crate");
    for (name, below) in CRATES {
        let all = dependencies(name);
        let own: Vec<_> = all.iter().filter_map(|it| it.strip_prefix("neuroshard-")).collect();
        assert_eq!(own, *below, "the dependencies of crates/{name}");
    }
}

#[test]
fn the_core_imports_no_leaf() {
    let row = |name: &str| LEAVES.iter().position(|leaf| *leaf == name);
    for (name, below) in CRATES {
        for used in below.iter().filter(|used| row(used).is_some()) {
            assert!(row(used) < row(name), "crates/{name} may not import the leaf {used}");
        }
    }
}

#[test]
fn only_the_servers_have_an_async_runtime() {
    for (name, _) in CRATES {
        let has_tokio = dependencies(name).iter().any(|it| it == "tokio");
        assert_eq!(
            has_tokio,
            ["http", "node", "pool", "serve", "view"].contains(name),
            "crates/{name}"
        );
    }
    for path in sources("src", "rs") {
        assert!(!read(&path).contains("tokio::"), "{}", path.display());
    }
}

/// The crates that are one system at their top, and the modules that stand beside that.
const SIDE_MODULES: &[(&str, &[&str])] = &[
    ("crates/train/src", &["bench", "defaults", "parallel", "privacy", "run_audit"]),
    ("crates/node/src", &["customers", "invitation", "p2p"]),
];

/// The crates that are not named here are each one system.
#[test]
fn modules_have_no_import_cycles() {
    let crates = ["base", "kernels", "formats", "train", "diloco", "node", "run", "view"];
    let dirs = crates.map(|name| format!("crates/{name}/src"));
    for dir in dirs.iter().map(String::as_str).chain(["src"]) {
        let mut imports = BTreeMap::<String, BTreeSet<String>>::new();
        let beside = SIDE_MODULES.iter().find(|(own, _)| *own == dir).map(|(_, modules)| modules);
        let system = |name: String| match beside {
            Some(modules) if !modules.contains(&name.as_str()) => "crate".to_owned(),
            _ => name,
        };
        for path in sources(dir, "rs") {
            if let Some(module) = module_of(&path) {
                let mut used = modules_after("crate::", &read(&path));
                used.remove("");
                imports.entry(system(module)).or_default().extend(used.into_iter().map(system));
            }
        }
        assert!(imports.len() > 2, "{dir} has only {} modules", imports.len());
        assert_eq!(cyclic(imports), [""; 0], "modules of {dir} import each other");
    }
}

/// A part is a folder or a file directly in the crate's `src`. Importing through the re-exports
/// of its lib.rs would hide which part is used.
#[test]
fn parts_of_the_federation_api_have_no_import_cycles() {
    const DIR: &str = "crates/federation/src";
    let mut imports = BTreeMap::<String, BTreeSet<String>>::new();
    for path in sources(DIR, "rs") {
        let relative = path.strip_prefix(DIR).unwrap().with_extension("");
        let mut modules: Vec<_> = relative.iter().map(|it| it.to_str().unwrap()).collect();
        modules.retain(|module| !["mod", "lib"].contains(module));
        let Some(part) = modules.first() else { continue };
        let text = read(&path);
        let code = text.split("mod tests {").next().unwrap();
        let used = imports.entry(part.to_string()).or_default();
        used.extend(modules_after("crate::", code));
        used.extend(modules_after(&"super::".repeat(modules.len()), code));
    }
    assert!(imports.len() > 5, "{DIR} has only {} parts", imports.len());
    for (part, used) in &imports {
        for name in used {
            assert!(imports.contains_key(name), "{part}: import `{name}` from its own part");
        }
    }
    assert_eq!(cyclic(imports), [""; 0], "parts of {DIR} import each other");
}

#[test]
fn forbidden_modules_are_not_imported() {
    for (dir, modules, why) in FORBIDDEN {
        let paths = sources(dir, "rs");
        assert!(!paths.is_empty(), "there is no {dir}");
        for path in paths {
            let imported = imported_modules(&path);
            for module in *modules {
                assert!(!imported.contains(*module), "{}: `{module}`: {why}", path.display());
            }
        }
    }
    for path in in_all_crates("src").iter().filter(|path| !inside(path, BACKEND_USERS)) {
        let is_named = imported_modules(path).contains("backend");
        assert!(!is_named, "{}: take a `&dyn Kernels` instead of a backend", path.display());
    }
}

#[test]
fn planted_cycles_are_found() {
    let graph = |files: [(&str, &str); 3]| {
        files.map(|(module, text)| (module.to_owned(), modules_after("crate::", text))).into()
    };
    let a = ("a", "use crate::{a::X, b};");
    let b = ("b", "fn f() { crate::c::g() }");
    assert!(cyclic(graph([a, b, ("c", "// See crate::a.")])).is_empty());
    assert_eq!(cyclic(graph([a, b, ("c", "use crate::b::Y;")])), ["a", "b", "c"]);
}
