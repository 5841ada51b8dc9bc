//! The pay of a volunteer without a place, which only its host can show and move.

use std::sync::Arc;

use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::ScratchDir;
use neuroshard_node::{BindAddress, HostLink, HostReply, JoinAddress, NetworkOptions, Payee};
use neuroshard_protocol::Amount;
use neuroshard_run::job::Error;
use neuroshard_train::StopSignal;

use super::VolunteerDir;

/// A key's account, as a volunteer's host reports it. It takes no position in the host's line, and
/// changes nothing in the volunteer's directory.
pub struct HostedAccount {
    link: HostLink,
    reply: HostReply,
    _scratch: ScratchDir,
}

impl HostedAccount {
    /// Asks the host of the volunteer in `dir` about `key`.
    ///
    /// # Errors
    /// If `dir` names no host, or the host does not answer.
    pub fn open(dir: &VolunteerDir, key: SigningKey) -> Result<Self, Error> {
        let (address, _) = dir.settings()?.ok_or_else(|| {
            Diagnostic::new(format!("{} names no host", dir.path().display())).with_remedy(format!(
                "run `neuroshard join ADDRESS --dir {}`",
                neuroshard_base::shell::quote(dir.path())
            ))
        })?;
        Self::at(address, key)
    }

    /// Asks the host at `address` about `key`.
    ///
    /// # Errors
    /// If the host does not answer, or does not know the address.
    pub fn at(address: JoinAddress, key: SigningKey) -> Result<Self, Error> {
        let scratch = ScratchDir::create()?;
        let options = NetworkOptions { listen: Some(BindAddress::ANY_PORT), ..Default::default() };
        let stop = StopSignal::new();
        let mut link = HostLink::new(scratch.path(), Arc::new(key), address, options, &stop);
        Ok(Self { reply: link.ask()?, link, _scratch: scratch })
    }

    pub fn balance(&self) -> Amount {
        self.reply.balance
    }

    pub fn find_payee(&mut self, key: PeerId) -> Result<Payee, Error> {
        Ok(self.link.find_payee(self.reply.federation, key)?)
    }

    /// Returns the height of the transfer's block.
    pub fn transfer(&mut self, to: Payee, amount: Amount) -> Result<u64, Error> {
        Ok(self.link.transfer(self.reply.federation, to, amount)?)
    }
}
