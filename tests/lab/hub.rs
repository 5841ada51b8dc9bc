//! `hub DIR ADDRESS:PORT` serves `DIR/OWNER/MODEL` and `DIR/datasets/OWNER/NAME` as the Hugging
//! Face Hub does, until it is killed. Point `HF_ENDPOINT` at the URL that it prints.

#[path = "../support/hub.rs"]
mod stand_in;

fn main() {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [dir, address] = &arguments[..] else { panic!("usage: hub DIR ADDRESS:PORT") };
    println!("{}", stand_in::StandInHub::start_at(dir.as_ref(), address).endpoint);
    loop {
        std::thread::park();
    }
}
