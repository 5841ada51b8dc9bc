//! GPU utilization of this host, from `nvidia-smi`. It is polled on a separate thread, because the
//! driver can be slow to respond.

use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread;
use std::time::Duration;

/// A GPU now.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Gpu {
    /// Its number, from 0.
    pub index: u32,
    /// As its maker calls it.
    pub name: String,
    /// Part of the time that it computed, in percent.
    pub busy: f64,
    /// Memory in use and in all, in MiB.
    pub memory_mib: [f64; 2],
}

/// Asks again and again.
#[derive(Debug)]
pub(super) struct GpuMonitor {
    known: Arc<Mutex<Vec<Gpu>>>,
    /// The thread ends when this is gone.
    _asking: mpsc::Sender<()>,
}

impl GpuMonitor {
    /// Starts polling, and waits briefly for the first response.
    pub fn new() -> Self {
        let known = Arc::new(Mutex::new(Vec::new()));
        let (asking, end) = mpsc::channel::<()>();
        let (polled, first) = mpsc::channel();
        let shared = known.clone();
        let ask = move || {
            while let Some(found) = query_nvidia_smi() {
                *shared.lock().unwrap_or_else(PoisonError::into_inner) = found;
                let _ = polled.send(());
                if end.recv_timeout(PERIOD) == Err(mpsc::RecvTimeoutError::Disconnected) {
                    break;
                }
            }
        };
        // Without the thread there is nothing to show. It is detached, and exits if it finds no
        // GPU.
        if thread::Builder::new().name("nvidia-smi".into()).spawn(ask).is_ok() {
            let _ = first.recv_timeout(FIRST_TIMEOUT);
        }
        Self { known, _asking: asking }
    }

    /// The latest response.
    pub fn latest(&self) -> Vec<Gpu> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Queries once; `None` if there is no driver or the query fails.
fn query_nvidia_smi() -> Option<Vec<Gpu>> {
    let fields = "index,name,utilization.gpu,memory.used,memory.total";
    let mut command = Command::new("nvidia-smi");
    command.arg(format!("--query-gpu={fields}")).arg("--format=csv,noheader,nounits");
    let output = command.stdin(Stdio::null()).stderr(Stdio::null()).output().ok()?;
    output.status.success().then(|| parse_gpus(&String::from_utf8_lossy(&output.stdout)))
}

/// One GPU per line. Unknown values are bracketed words, which do not parse as numbers.
fn parse_gpus(text: &str) -> Vec<Gpu> {
    let gpu = |line: &str| {
        let [index, name, busy, used, total] =
            *line.split(',').map(str::trim).collect::<Vec<_>>().as_slice()
        else {
            return None;
        };
        let number = |text: &str| text.parse::<f64>().unwrap_or(f64::NAN);
        Some(Gpu {
            index: index.parse().ok()?,
            name: name.to_owned(),
            busy: number(busy),
            memory_mib: [number(used), number(total)],
        })
    };
    text.lines().take(MAX_GPUS).filter_map(gpu).collect()
}

/// Between two questions.
const PERIOD: Duration = Duration::from_secs(2);
/// How long to wait for the first response.
const FIRST_TIMEOUT: Duration = Duration::from_secs(3);
/// More GPUs than a host has.
const MAX_GPUS: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_parsed() {
        let text = "0, NVIDIA H200, 97, 61234, 143771\n1, NVIDIA H200, [N/A], 5, 143771\nno GPU\n";
        let found = parse_gpus(text);
        assert_eq!(found.len(), 2);
        assert_eq!((found[0].name.as_str(), found[0].busy), ("NVIDIA H200", 97.0));
        assert_eq!(found[0].memory_mib, [61_234.0, 143_771.0]);
        assert!(found[1].busy.is_nan());
    }
}
