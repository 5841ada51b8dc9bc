//! netsim: an Ethernet switch in user space with delay, jitter, loss, rate and cuts.
//!
//! Kernels without the `netem` queue cannot slow a network down. So every host of the test network
//! (tests/lab/netlab.sh) is a network namespace, connected only by a TAP device. This program is
//! the other end of all these devices. It reads each frame, decides when it arrives, and then
//! writes it to the right port.
//!
//!     netsim run CTL MAX_SECONDS NAME=IP/PREFIX ...    the namespaces NAME must exist
//!     netsim ctl CTL COMMAND ...                       commands: see command.rs
//!
//! A test tool, not a part of the product. It ends with its parent process or after MAX_SECONDS.

mod command;
mod firewall;
mod switch;
mod tap;

use std::error::Error;
use std::fs;
use std::io::Write;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Signal, set_parent_process_death_signal};
use switch::Switch;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let outcome = match words.as_slice() {
        ["run", ctl, max_seconds, hosts @ ..] => run(Path::new(ctl), max_seconds, hosts),
        ["ctl", ctl, command @ ..] => control(Path::new(ctl), &command.join(" ")),
        _ => {
            Err("usage: netsim run CTL MAX_SECONDS NAME=IP/PREFIX ... | ctl CTL COMMAND ...".into())
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("netsim: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Sends a command to the running switch and prints its reply.
fn control(ctl: &Path, command: &str) -> Result<(), Box<dyn Error>> {
    // The switch can reply only to a named socket.
    let own = ctl.with_extension(format!("{}", std::process::id()));
    let socket = UnixDatagram::bind(&own)?;
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut response = [0; 4096];
    let received = socket.send_to(command.as_bytes(), ctl).and_then(|_| socket.recv(&mut response));
    fs::remove_file(&own)?;
    let response = String::from_utf8_lossy(&response[..received?]).into_owned();
    if let Some(why) = response.strip_prefix("error: ") {
        return Err(why.into());
    }
    print!("{response}");
    Ok(())
}

/// Opens a port for every host and forwards frames.
fn run(ctl: &Path, max_seconds: &str, hosts: &[&str]) -> Result<(), Box<dyn Error>> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let end = Instant::now() + Duration::from_secs(max_seconds.parse()?);
    let mut switch = Switch::default();
    for host in hosts {
        let (name, address) = host.split_once('=').ok_or("a host is NAME=IP/PREFIX")?;
        switch.add(name, tap::open(name, address).map_err(|e| format!("{host}: {e}"))?);
    }
    let socket = UnixDatagram::bind(ctl)?;
    socket.set_nonblocking(true)?;
    println!("ready");
    std::io::stdout().flush()?;
    while Instant::now() < end {
        switch.deliver_due()?;
        wait(&switch, &socket)?;
        let mut buffer = [0; 4096];
        while let Ok((len, sender)) = socket.recv_from(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..len]).into_owned();
            let response = command::apply(&text, &mut switch);
            let response = response.unwrap_or_else(|why| format!("error: {why}"));
            if let Some(path) = sender.as_pathname() {
                // The sender of the command may be gone.
                let _ = socket.send_to(response.as_bytes(), path);
            }
        }
        switch.take_in();
    }
    fs::remove_file(ctl)?;
    Ok(())
}

/// Sleeps until a frame or a command arrives, or until a frame is due.
fn wait(switch: &Switch, socket: &UnixDatagram) -> Result<(), Box<dyn Error>> {
    let longest = Duration::from_secs(1);
    let pause = switch.next_due().map_or(longest, |due| due.min(longest));
    let pause = Timespec { tv_sec: pause.as_secs() as i64, tv_nsec: pause.subsec_nanos().into() };
    let mut waiting: Vec<PollFd<'_>> =
        switch.taps().map(|tap| PollFd::new(tap, PollFlags::IN)).collect();
    waiting.push(PollFd::new(socket, PollFlags::IN));
    match poll(&mut waiting, Some(&pause)) {
        Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
