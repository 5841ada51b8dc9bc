//! Runs the program on a pseudoterminal, and reads the screen as a user would see it.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use rustix::pty::{self, OpenptFlags};
use rustix::termios::{self, Winsize};

use crate::program::{Process, TIMEOUT};

/// Both ends of a pseudoterminal.
pub fn new_terminal(columns: u16) -> (OwnedFd, File) {
    let main = pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    pty::grantpt(&main).unwrap();
    pty::unlockpt(&main).unwrap();
    let name = pty::ptsname(&main, Vec::new()).unwrap();
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(0o400); // O_NOCTTY
    let tty = options.open(name.to_str().unwrap()).unwrap();
    let size = Winsize { ws_row: 30, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    termios::tcsetwinsize(&tty, size).unwrap();
    (main, tty)
}

/// A process whose stdout and stderr are a terminal.
pub struct OnTerminal {
    pub process: Process,
    columns: u16,
    written: Arc<Mutex<Vec<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl OnTerminal {
    /// The terminal has colors and UTF-8, unless `command` sets these variables itself.
    pub fn start(mut command: Command, columns: u16) -> Self {
        for (name, value) in [("TERM", "xterm"), ("LC_ALL", "C.UTF-8"), ("NO_COLOR", "")] {
            if command.get_envs().all(|(given, _)| given != name) {
                command.env(name, value);
            }
        }
        let (main, tty) = new_terminal(columns);
        command.stdin(Stdio::null()).stdout(tty.try_clone().unwrap()).stderr(tty);
        let process = Process(command.spawn().unwrap());
        let written = Arc::new(Mutex::new(Vec::new()));
        let shared = written.clone();
        let reader = thread::spawn(move || {
            let mut main = File::from(main);
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = main.read(&mut buffer) {
                shared.lock().unwrap().extend(&buffer[..count]);
            }
        });
        Self { process, columns, written, reader: Some(reader) }
    }

    /// All that the process has written, with its escape sequences.
    pub fn written(&self) -> String {
        String::from_utf8_lossy(&self.written.lock().unwrap()).into_owned()
    }

    /// The text on a screen so tall that nothing scrolls away. A line that the terminal itself has
    /// wrapped is one line, as it is when a user copies it.
    pub fn text(&self) -> String {
        self.emulate().screen().contents()
    }

    /// The row with the cursor, which is the status line if there is one.
    pub fn status_line(&self) -> String {
        let emulator = self.emulate();
        let (row, _) = emulator.screen().cursor_position();
        emulator.screen().rows(0, self.columns).nth(row.into()).unwrap()
    }

    #[track_caller]
    pub fn wait_until(&self, is_so: impl Fn(&Self) -> bool) {
        let begun = Instant::now();
        while !is_so(self) {
            assert!(begun.elapsed() < TIMEOUT, "timeout; the screen is\n{}", self.text());
            sleep(Duration::from_millis(200));
        }
    }

    /// Waits for the exit, which must leave no status line behind, and returns its code.
    #[track_caller]
    pub fn finish(&mut self) -> i32 {
        let status = self.process.0.wait().unwrap();
        self.reader.take().unwrap().join().unwrap();
        assert_eq!(self.status_line(), "", "{}", self.text());
        status.code().unwrap()
    }

    fn emulate(&self) -> vt100::Parser {
        let [rows, columns] = [200, self.columns].map(|size| size.try_into().unwrap());
        let mut emulator = vt100::Parser::new(rows, columns, 0);
        emulator.process(&self.written.lock().unwrap());
        emulator
    }
}
