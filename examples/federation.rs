//! Founds, amends and trains a federation of two: `cargo run --example federation -- DIR`.

use neuroshard::job::federation::{
    Changes, FederatedTrainer, GenesisConfig, Node, NodeConfig, NodeDir, TrainerConfig,
};
use neuroshard::job::{Error, JobOptions, StopSignal};

fn main() -> Result<(), Error> {
    let root = std::env::args().nth(1).unwrap_or_else(|| "runs/federation".into());
    let genesis = format!("{root}/genesis.toml");
    let anna = NodeDir::new(format!("{root}/anna"));
    let ben = NodeDir::new(format!("{root}/ben"));
    GenesisConfig::default()
        .member("anna", anna.create_key()?, "127.0.0.1:4931")
        .member("ben", ben.create_key()?, "127.0.0.1:4932")
        .set("model.layers", 1)
        .set("model.width", 48)
        .set("train.seq_len", 16)
        .set("train.steps", 20)
        .set("outer.inner_steps", 4)
        .create(genesis.as_ref(), |_| ())?;

    // A node runs in the background until its handle is dropped.
    let stop = StopSignal::new();
    let _anna_node = Node::start(&NodeConfig::new(&anna).genesis(&genesis), &stop, |_| ())?;
    let _ben_node = Node::start(&NodeConfig::new(&ben).genesis(&genesis), &stop, |_| ())?;

    let changes = Changes::default().set("optim.lr", 0.002);
    let proposal = anna.draft_proposal(&changes, &stop, |_| ())?.cast()?;
    let vote = ben.draft_vote(&proposal.id, &stop, |_| ())?.cast()?;
    println!("amendment {} accepted: {}", vote.id, vote.is_accepted());

    let anna_trainer = FederatedTrainer::open(&TrainerConfig::new(&anna), JobOptions::default())?;
    let ben_trainer = FederatedTrainer::open(&TrainerConfig::new(&ben), JobOptions::default())?;
    let ben_thread = std::thread::spawn(|| ben_trainer.train(|_| ()));
    anna_trainer.train(|_| ())?;
    ben_thread.join().expect("ben's trainer panicked")?;
    let rounds = anna.write_model(format!("{root}/model").as_ref())?;
    println!("{root}/model has the weights after {rounds} rounds");
    Ok(())
}
