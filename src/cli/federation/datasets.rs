//! Prints the preparation and the download of a federation's datasets.

use std::sync::Mutex;

use neuroshard_base::crypto::Hash;

use crate::cli::dataset_report;
use crate::cli::output::Stdout;
use crate::cli::prepare::PrepareDisplay;
use crate::job::federation::DatasetEvent;

#[derive(Default)]
pub struct DatasetPrinter {
    preparation: Mutex<Option<PrepareDisplay>>,
}

impl DatasetPrinter {
    pub fn print(&self, event: DatasetEvent<'_>) {
        let Ok(mut preparation) = self.preparation.lock() else { return };
        let name = |hash: Hash| format!("dataset {:.16}", hash.to_string());
        // The work continues even if nobody reads its output.
        let print = |line: String| _ = Stdout::new().line(line);
        match event {
            DatasetEvent::Preparing => *preparation = Some(PrepareDisplay::start()),
            DatasetEvent::PrepareProgress(progress) => {
                if let Some(display) = &*preparation {
                    display.show(progress);
                }
            }
            DatasetEvent::Prepared => *preparation = None,
            DatasetEvent::Report(report) => _ = dataset_report::print(report, &mut Stdout::new()),
            DatasetEvent::Fetching(hash) => print(format!(
                "the node fetches {}. It continues if you stop this command, until `federation \
                 vote ID --withdraw`",
                name(hash)
            )),
            DatasetEvent::FetchProgress(state) => print(format!("  {state}")),
            DatasetEvent::Fetched(hash, dir) => {
                print(format!("verified {}, in {}", name(hash), dir.display()));
            }
            _ => {}
        }
    }
}
