//! [`HubArgs`]: the flags of every command that takes a dataset on the Hub.

use crate::job::HubSelection;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct HubArgs {
    /// The subset of a dataset on the Hub, such as sample-10BT. Default: the dataset's own.
    #[arg(long, value_name = "NAME")]
    subset: Option<String>,
    /// The split of a dataset on the Hub, such as train_sft. Default: train.
    #[arg(long, value_name = "NAME")]
    split: Option<String>,
}

impl HubArgs {
    pub fn selection(&self) -> HubSelection {
        HubSelection { subset: self.subset.clone(), split: self.split.clone() }
    }
}
