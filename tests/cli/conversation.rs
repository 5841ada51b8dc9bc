//! `chat` on a terminal and with pipes, and the library's `Conversation`.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::ops::ControlFlow;
use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use neuroshard::job::{
    AnswerEnding, ChatAnswer, Conversation, ConversationEvent, ConversationOptions,
    GenerateOptions, Model, ModelError,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::chat_data::in_letters;
use crate::process::{neuroshard, shell, train};
use crate::program::{Process, TIMEOUT, program};
use crate::terminal::new_terminal;
use crate::transcript::Transcript;

/// A directory with the run `run`, whose model has a chat template and a context of 128 tokens.
fn chat_model() -> TempDir {
    let temp = tempfile::tempdir().unwrap();
    let at = |name: &str| temp.path().join(name).display().to_string();
    let text: String = (0..4000_u32).map(|i| format!("{} user assistant\n", i * i % 97)).collect();
    fs::write(at("text.txt"), in_letters(&text)).unwrap();
    let [text, plain, data] = ["text.txt", "plain", "data"].map(at);
    neuroshard(&["prepare", &text, "--out", &plain, "--vocab-size=300"]).ok();
    let tokenizer = format!("--tokenizer={plain}/tokenizer.json");
    neuroshard(&["prepare", &text, "--out", &data, &tokenizer, "--chat-template=chatml"]).ok();
    let data = format!("data.dir={data}");
    let sets = [&data, "model.vocab=300", "train.seq_len=128", "train.steps=10", "optim.lr=0.02"];
    train(&temp.path().join("run"), &sets).ok();
    temp
}

/// `neuroshard chat` on a pseudoterminal.
struct Terminal {
    process: Process,
    main: File,
}

impl Terminal {
    fn start(model: &Path, flags: &[&str]) -> Self {
        let (main, tty) = new_terminal(110);
        let mut command = program(&["chat", model.to_str().unwrap(), "--set=device.threads=1"]);
        command.args(flags).env("TERM", "xterm");
        command.stdin(tty.try_clone().unwrap()).stdout(tty.try_clone().unwrap()).stderr(tty);
        Self { process: Process(command.spawn().unwrap()), main: main.into() }
    }

    /// Reads the screen until it `is_complete`.
    #[track_caller]
    fn read_until(&mut self, is_complete: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + TIMEOUT;
        let mut bytes = Vec::new();
        loop {
            let screen = String::from_utf8_lossy(&bytes).replace('\r', "");
            if is_complete(&screen) {
                return screen;
            }
            assert!(Instant::now() < deadline, "{screen}");
            let second = Timespec { tv_sec: 1, tv_nsec: 0 };
            if poll(&mut [PollFd::new(&self.main, PollFlags::IN)], Some(&second)).unwrap() > 0 {
                let mut buffer = [0; 4096];
                let count = self.main.read(&mut buffer).expect(&screen);
                bytes.extend(&buffer[..count]);
            }
        }
    }

    /// Reads up to a prompt on a new line. The editor also redraws the prompt of the current one.
    #[track_caller]
    fn read_to_prompt(&mut self) -> String {
        self.read_until(|screen| screen.rsplit_once('\n').is_some_and(|(_, it)| it.contains(">>>")))
    }

    fn press(&mut self, keys: &str) {
        self.main.write_all(keys.as_bytes()).unwrap();
    }

    /// Types `keys`, and returns what follows the line that they end.
    #[track_caller]
    fn enter(&mut self, keys: &str) -> String {
        self.press(keys);
        self.read_to_prompt().split_once('\n').unwrap().1.to_owned()
    }

    fn exit_with(mut self, keys: &str) {
        self.press(keys);
        self.read_until(|screen| screen.contains('\n'));
        assert_eq!(self.process.0.wait().unwrap().code(), Some(0));
    }
}

fn send(conversation: &mut Conversation<'_>, message: &str) -> ChatAnswer {
    conversation.send(message, |_| ControlFlow::Continue(())).unwrap()
}

#[test]
fn a_conversation_answers_as_if_its_history_were_the_prompt() {
    let temp = chat_model();
    let mut model = Model::open(temp.path().join("run")).unwrap();
    let options = ConversationOptions { max_tokens: Some(6), seed: 4, ..Default::default() };
    let mut conversation = model.conversation(&options).unwrap();
    let first = send(&mut conversation, "16");
    // An error leaves the history as it was.
    let long = conversation.send(&"16 ".repeat(200), |_| ControlFlow::Continue(()));
    assert!(matches!(long, Err(ModelError::PromptTooLong(_, 128))), "{long:?}");
    let second = send(&mut conversation, "25");
    assert_eq!(first.cached_tokens, 0);
    assert!(second.cached_tokens >= first.prompt_tokens, "{first:?} {second:?}");
    conversation.clear();
    assert_eq!(send(&mut conversation, "16").prompt_tokens, first.prompt_tokens);

    let turn = |text| format!("<|im_start|>user\n{text}<|im_end|>\n<|im_start|>assistant\n");
    let prompt = format!("{}{}<|im_end|>\n{}", turn("16"), first.completion.text, turn("25"));
    assert_eq!(model.encode(&prompt).unwrap().len(), second.prompt_tokens);
    let options = GenerateOptions { max_tokens: 6, seed: 5, ..GenerateOptions::default() };
    assert_eq!(model.generate(&prompt, options).unwrap(), second.completion);
}

#[test]
fn a_full_context_drops_the_oldest_turns() {
    let temp = chat_model();
    let mut model = Model::open(temp.path().join("run")).unwrap();
    let options = ConversationOptions { max_tokens: Some(6), ..Default::default() };
    let mut conversation = model.conversation(&options).unwrap();
    let mut drops = 0;
    for _ in 0..20 {
        let answer = conversation.send("16", |event| {
            drops += usize::from(matches!(event, ConversationEvent::Forgot(_)));
            ControlFlow::Continue(())
        });
        assert_ne!(answer.unwrap().ending, AnswerEnding::ContextFull);
    }
    // Each drop makes room for several turns, which then find their history in the cache.
    assert!((1..10).contains(&drops), "{drops}");
}

#[test]
fn a_terminal_has_history_and_line_editing() {
    let temp = chat_model();
    let run = temp.path().join("run");
    let mut model = Model::open(&run).unwrap();
    let options = ConversationOptions { max_tokens: Some(6), seed: 1, ..Default::default() };
    let mut expected = model.conversation(&options).unwrap();
    let mut terminal = Terminal::start(&run, &["--tokens=6"]);
    assert!(terminal.read_to_prompt().contains("This is a chat model"));

    // Ctrl-C discards the line, Ctrl-A moves to its start, and the up arrow recalls it.
    assert!(terminal.enter("discarded\x03").contains("/bye exits"));
    for keys in ["6\x011\r", "\x1b[A\r"] {
        let answer = send(&mut expected, "16").completion.text;
        let is_hidden = |c: char| c.is_control() && !"\n\t".contains(c);
        let show = |c| if is_hidden(c) { format!("\\u{:04x}", c as u32) } else { c.to_string() };
        let answer = String::from_iter(answer.replace('\r', "").chars().map(show));
        let screen = terminal.enter(keys);
        assert!(!answer.is_empty() && screen.contains(&answer), "{answer:?}, {screen:?}");
    }
    assert!(terminal.enter("/help\r").contains("/clear forgets"));
    assert!(terminal.enter(&format!("{}\r", "x".repeat(200))).contains("shorten it"));
    assert!((0..10).any(|_| terminal.enter("16\r").contains("forgot the oldest")));
    for _ in 0..10 {
        terminal.enter("/clear\r");
        assert!(!terminal.enter("16\r").contains("forgot the oldest"));
    }
    terminal.exit_with("/bye\r");
}

#[test]
fn ctrl_c_stops_an_answer_and_not_the_program() {
    let temp = chat_model();
    let [run, long] = ["run", "long"].map(|name| temp.path().join(name));
    neuroshard(&["export", run.to_str().unwrap(), long.to_str().unwrap()]).ok();
    let path = long.join("config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    config["max_position_embeddings"] = 200_000.into();
    fs::write(path, config.to_string()).unwrap();
    // The model has seen no end of a text, and this many tokens overflow the terminal's buffer.
    let mut terminal = Terminal::start(&long, &["--raw", "--tokens=100000", "--temperature=0"]);
    assert!(terminal.read_to_prompt().contains("continues your text"));
    for keys in ["16\r", "\r"] {
        terminal.press(keys);
        terminal.read_until(|screen| screen.split_once('\n').is_some_and(|it| it.1.len() > 40));
        terminal.process.signal(Signal::INT);
        assert!(terminal.read_to_prompt().contains("(stopped; press Enter for more)"));
    }
    terminal.exit_with("\x04");
}

#[test]
fn a_base_model_continues_beyond_its_context() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    train(&run, &["train.steps=1"]).ok();
    let once = neuroshard(&["chat", run.to_str().unwrap(), "He", "--temperature=0"]).ok();
    assert!(once.stderr.contains("stopped after 14 tokens"), "{}", once.stderr);
    let mut terminal = Terminal::start(&run, &["--temperature=0"]);
    assert!(terminal.read_to_prompt().contains("This is a base model"));
    assert!(terminal.enter("more than a context of sixteen tokens\r").contains("error: "));
    let screen = terminal.enter("He\r");
    assert!(screen.contains(&once.stdout) && screen.contains("Enter for more"), "{screen}");
    let screen = terminal.enter("\r");
    assert!(screen.contains("context of 16 tokens"), "{screen}");
    terminal.exit_with("\x04");
    neuroshard(&["chat", run.to_str().unwrap(), &["He"; 16].join(" ")]).refused(1);
}

#[test]
fn a_pipe_is_read_before_the_prompt() {
    let _transcript = Transcript::start();
    let temp = chat_model();
    let run = temp.path().join("run");
    let run = run.to_str().unwrap();
    let piped = |input: &str, rest: &str| {
        shell(&format!("{input} | \"$PROGRAM\" chat \"$1\" --tokens=4 {rest}"), &[run])
    };
    let prompt = |input: &str, rest: &str| {
        let line = piped(input, &format!("--json {rest}")).ok().stdout;
        serde_json::from_str::<Value>(&line).unwrap()["prompt"].take()
    };
    assert_eq!(prompt("echo 16", ""), "16");
    assert_eq!(prompt("echo 16", "25"), "16\n\n25");
    assert_eq!(prompt("true", "25"), "25");
    piped("true", "").refused(1);
    assert!(piped("yes", "").refused(1).stderr.contains("8 MiB"));
    piped("printf '\\377'", "").refused(1);
    piped("echo 16", "--set train.steps=1").refused(2);

    // A stdin that stays open and silent does not hold up a PROMPT.
    let mut command = program(&["chat", run, "16", "--tokens=4"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let _open = child.stdin.take();
    let output = child.wait_with_output().unwrap();
    assert!(String::from_utf8(output.stderr).unwrap().contains("ignoring stdin"));
    assert_eq!(String::from_utf8(output.stdout).unwrap(), piped("echo 16", "").ok().stdout);
}
