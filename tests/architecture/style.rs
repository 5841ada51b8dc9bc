//! The rules of CONTRIBUTING.md on lines, functions and signatures.
//!
//! The scanner relies on rustfmt's layout: a function ends at the first `}` in the column where
//! its signature begins.

use std::path::{Path, PathBuf};

use super::{in_all_crates, read};

const MAX_COLUMNS: usize = 100;
const MAX_FUNCTION_LINES: usize = 60;

/// SIMD kernels whose loops share many registers and are easier to follow in one piece: (file
/// under `backend/cpu`, function).
const LONG_KERNELS: &[(&str, &str)] = &[
    ("attention/backward.rs", "group"),
    ("attention/decode.rs", "single_query"),
    ("attention/forward.rs", "group"),
    ("matmul/gemm.rs", "run_task"),
];

struct Function<'a> {
    /// Line of the `fn` keyword, from 1.
    line: usize,
    /// Everything up to the opening brace, on one line.
    signature: String,
    /// The lines between the braces.
    body: &'a [&'a str],
    /// Signature, body and closing brace.
    length: usize,
}

impl Function<'_> {
    /// A `match` that makes up a whole body is a table: splitting it would not help a reader.
    fn is_one_match(&self) -> bool {
        let Some(first) = self.body.first() else { return false };
        let outermost = self.body.iter().filter(|line| indent(line) == indent(first));
        first.trim_start().starts_with("match ") && outermost.count() == 2
    }
}

fn indent(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

fn functions<'a>(lines: &'a [&'a str]) -> Vec<Function<'a>> {
    let is_qualifier = |word: &&str| {
        word.starts_with("pub") || ["const", "async", "unsafe", "extern", "\"C\""].contains(word)
    };
    let function_at = |start: usize| {
        lines[start].split_whitespace().find(|word| !is_qualifier(word)).filter(|w| *w == "fn")?;
        let open = (start..lines.len()).find(|&i| lines[i].ends_with(['{', '}', ';']))?;
        lines[open].strip_suffix('{')?;
        let closing = format!("{}}}", " ".repeat(indent(lines[start])));
        let close = (open..lines.len()).find(|&i| lines[i] == closing)?;
        Some(Function {
            line: start + 1,
            signature: lines[start..=open].iter().map(|line| line.trim()).collect(),
            body: &lines[open + 1..close],
            length: close + 1 - start,
        })
    };
    (0..lines.len()).filter_map(function_at).collect()
}

/// Fails with every function of the crates for which `violation` returns a reason.
fn check_functions(violation: impl Fn(&Path, &Function) -> Option<String>) {
    let mut seen = 0;
    let mut wrong = Vec::new();
    for path in in_all_crates("src") {
        let text = read(&path);
        let lines: Vec<_> = text.lines().collect();
        for function in functions(&lines) {
            seen += 1;
            let at = |why| format!("{}:{}: {why}", path.display(), function.line);
            wrong.extend(violation(&path, &function).map(at));
        }
    }
    assert!(seen > 1000, "the scanner found only {seen} functions");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn too_long(function: &Function) -> Option<String> {
    (function.length > MAX_FUNCTION_LINES && !function.is_one_match())
        .then(|| format!("{} lines; at most {MAX_FUNCTION_LINES}", function.length))
}

/// Whether the error type of a `Result` in `code` is `String` or `Vec<String>`.
fn has_string_error(code: &str) -> bool {
    code.split("Result<").skip(1).any(|arguments| {
        let mut depth = 0;
        let end = arguments.find(|c| {
            depth += i32::from(c == '<') - i32::from(c == '>');
            depth < 0
        });
        let arguments = arguments[..end.unwrap_or(0)].replace(' ', "");
        arguments.ends_with(",String") || arguments.ends_with(",Vec<String>")
    })
}

#[test]
fn functions_stay_short() {
    check_functions(|path, function| {
        let is_listed = LONG_KERNELS.iter().any(|(file, name)| {
            path == Path::new("crates/kernels/src/backend/cpu").join(file)
                && function.signature.split(['<', '(', ' ']).any(|word| word == *name)
        });
        too_long(function).filter(|_| !is_listed)
    });
}

#[test]
fn errors_are_typed() {
    let why = "return an error enum, or `ValidationErrors`";
    check_functions(|_, function| has_string_error(&function.signature).then(|| why.into()));
}

/// rustfmt leaves long comments and strings as they are.
#[test]
fn lines_stay_short() {
    let paths = ["src", "tests", "benches", "examples"].map(in_all_crates);
    let long_lines = |path: &PathBuf| -> Vec<String> {
        let text = read(path);
        let long = text.lines().zip(1..).filter(|(line, _)| line.chars().count() > MAX_COLUMNS);
        long.map(|(_, number)| format!("{}:{number}", path.display())).collect()
    };
    let wrong: Vec<_> = paths.iter().flatten().flat_map(long_lines).collect();
    assert!(wrong.is_empty(), "more than {MAX_COLUMNS} columns:\n{}", wrong.join("\n"));
}

#[test]
fn planted_violations_are_found() {
    let is_too_long = |head: &str, statements: usize, tail: &str| {
        let text = format!("{head}\n{}{tail}", "        a();\n".repeat(statements));
        let lines: Vec<_> = text.lines().collect();
        too_long(&functions(&lines)[0]).is_some()
    };
    assert!(!is_too_long("pub(crate) async fn f() {", 58, "}"));
    assert!(is_too_long("pub(crate) async fn f() {", 59, "}"));
    assert!(is_too_long("    fn f(\n        a: u8,\n    ) {", 57, "    }"));
    assert!(!is_too_long("fn f() {\n    match a {", 99, "    }\n}"));
    assert!(is_too_long("fn f() {\n    match a {", 99, "    }\n    b()\n}"));

    assert!(has_string_error("fn f() -> Result<Vec<u8>, String> {"));
    assert!(has_string_error("fn f() -> Result<(), Vec<String>> {"));
    assert!(!has_string_error("fn f() -> Result<BTreeMap<u8, String>, Error> {"));
    assert!(!has_string_error("fn f() -> io::Result<String> {"));
}
