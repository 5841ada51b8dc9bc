//! Breadth-first search of all reachable states, so every counterexample is a shortest one.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Instant;

use crate::properties::Transition;
use crate::scope::{Milestone, Scope};
use crate::state::State;
use crate::steps::{Cause, Step, steps};
use crate::world::World;

/// A scope with more states is taken as infinite.
const MAX_STATES: usize = 10_000_000;

/// Explores a scope, and prints its size.
///
/// # Panics
/// With a trace, if a property is violated or the honest members can get stuck. Also if a milestone
/// is out of reach.
pub fn check(name: &str, scope: Scope) {
    let start = Instant::now();
    let world = World::new(scope);
    let mut search = Search::new(&world);
    while let Some((index, bytes)) = search.frontier.pop_front() {
        search.expand(index, &borsh::from_slice(&bytes).unwrap());
        assert!(search.nodes.len() <= MAX_STATES, "{name} has too many states");
    }
    if let Some(index) = search.first_stuck() {
        search.fail("the honest members alone can complete the run", &search.path(index));
    }
    let states = search.nodes.len();
    println!(
        "{name}: {states} states, {} transitions, depth {}, {:.1} s; reached {:?}",
        search.transitions,
        search.path(states - 1).len(),
        start.elapsed().as_secs_f64(),
        search.reached,
    );
    let missed =
        Vec::from_iter(world.scope.milestones.iter().filter(|it| !search.reached.contains(it)));
    assert!(missed.is_empty(), "{name} never reaches {missed:?}");
}

/// A visited state.
struct Node {
    /// The node from which it was first reached, and the index of that step.
    origin: Option<(usize, usize)>,
    /// The nodes from which a step of honest nodes leads here.
    honest_predecessors: Vec<u32>,
    is_complete: bool,
    /// A hash of the fingerprints of its successors, once they are known.
    successors: Option<u64>,
}

struct Search<'a> {
    world: &'a World,
    initial: State,
    nodes: Vec<Node>,
    /// The index of each node, by the fingerprint of its state.
    indices: HashMap<u128, usize>,
    /// The nodes to expand. Encoded states take a fraction of the memory.
    frontier: VecDeque<(usize, Vec<u8>)>,
    transitions: usize,
    reached: BTreeSet<Milestone>,
}

impl<'a> Search<'a> {
    fn new(world: &'a World) -> Self {
        let mut initial = State::new(world);
        while initial.ledger.open_round() < world.scope.opening_rounds {
            initial = apply(world, &initial, &steps(world, &initial)[0], |_| ());
        }
        let mut search = Self {
            world,
            initial: initial.clone(),
            nodes: Vec::new(),
            indices: HashMap::new(),
            frontier: VecDeque::new(),
            transitions: 0,
            reached: BTreeSet::new(),
        };
        search.add(&initial, initial.fingerprint(), None);
        search
    }

    fn add(&mut self, state: &State, fingerprint: u128, origin: Option<(usize, usize)>) -> usize {
        let index = self.nodes.len();
        let is_complete = state.is_complete();
        self.nodes.push(Node {
            origin,
            honest_predecessors: vec![],
            is_complete,
            successors: None,
        });
        self.indices.insert(fingerprint, index);
        self.frontier.push_back((index, borsh::to_vec(state).unwrap()));
        index
    }

    fn expand(&mut self, index: usize, state: &State) {
        let mut successors = DefaultHasher::new();
        for (choice, step) in steps(self.world, state).iter().enumerate() {
            let mut violation = None;
            let next = apply(self.world, state, step, |transition| {
                violation = violation.or(transition.violation());
                transition.note_milestones(&mut self.reached);
            });
            if let Some(property) = violation {
                self.fail(property, &[self.path(index), vec![choice]].concat());
            }
            self.transitions += 1;
            let fingerprint = next.fingerprint();
            fingerprint.hash(&mut successors);
            let target = match self.indices.get(&fingerprint).copied() {
                Some(known) => self.merge(known, &next),
                None => self.add(&next, fingerprint, Some((index, choice))),
            };
            if step.cause == Cause::HonestNode {
                self.nodes[target].honest_predecessors.push(index as u32);
            }
        }
        self.note_successors(index, successors.finish());
    }

    /// Treats `state` as the `known` node. For a sample, tests that it has the same successors.
    fn merge(&mut self, known: usize, state: &State) -> usize {
        if self.transitions.is_multiple_of(self.world.scope.merges_per_test) {
            let mut successors = DefaultHasher::new();
            for step in steps(self.world, state) {
                apply(self.world, state, &step, |_| ()).fingerprint().hash(&mut successors);
            }
            self.note_successors(known, successors.finish());
        }
        known
    }

    fn note_successors(&mut self, index: usize, successors: u64) {
        if *self.nodes[index].successors.get_or_insert(successors) != successors {
            self.fail("states with one projection have the same successors", &self.path(index));
        }
    }

    /// The first node from which no steps of honest nodes lead to a complete run.
    fn first_stuck(&self) -> Option<usize> {
        let mut can_complete = Vec::from_iter(self.nodes.iter().map(|node| node.is_complete));
        let mut open = Vec::from_iter((0..self.nodes.len()).filter(|index| can_complete[*index]));
        while let Some(index) = open.pop() {
            for predecessor in &self.nodes[index].honest_predecessors {
                if !std::mem::replace(&mut can_complete[*predecessor as usize], true) {
                    open.push(*predecessor as usize);
                }
            }
        }
        can_complete.iter().position(|can| !can)
    }

    /// The indices of the steps that lead to a node.
    fn path(&self, mut index: usize) -> Vec<usize> {
        let mut choices = Vec::new();
        while let Some((parent, choice)) = self.nodes[index].origin {
            choices.push(choice);
            index = parent;
        }
        choices.reverse();
        choices
    }

    fn fail(&self, property: &str, path: &[usize]) -> ! {
        let mut state = self.initial.clone();
        for (number, choice) in (1..).zip(path) {
            let step = &steps(self.world, &state)[*choice];
            println!("{number:3}. {step}");
            state = apply(self.world, &state, step, |transition| {
                transition.events.iter().for_each(|event| println!("      -> {event:?}"));
            });
        }
        panic!("violated after the {} steps above: {property}", path.len());
    }
}

/// The state after a step. `observe` sees each of its blocks.
fn apply(world: &World, state: &State, step: &Step, mut observe: impl FnMut(&Transition)) -> State {
    let mut last: Option<State> = None;
    for block in &step.blocks {
        let before = last.as_ref().unwrap_or(state);
        let (next, events) = before.after(world, block);
        observe(&Transition {
            world,
            before: &before.ledger,
            block,
            events: &events,
            state: &next,
        });
        last = Some(next);
    }
    last.expect("a step has a block")
}
