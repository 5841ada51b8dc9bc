//! The stories. To add one, write it here.
//!
//! * `{toy}` is a hole. words.rs has its words. Every `{toy}` of a story means the same random
//!   toy, and `{Toy}` capitalizes it. `{toy2}` is a different toy.
//! * `{name}` and `{name2}` are a boy and a girl, in any order. So `{he}` and `{he2}` are clear.
//! * `{n}` is a number from 4 to 9 and `{k}` one from 1 to 3. `{n-k}` and `{n+k}` are computed.
//!   After the number one, `{snacks}` becomes `{snack}`.
//! * `[a|b]` is a choice between texts, all equally likely. A text may be empty. Choices do
//!   not nest.
//! * `<when>` is a passage from the list below.
//! * `a` becomes `an` where it should.

/// Parts that stories share.
pub const PASSAGES: &[(&str, &str)] = &[
    ("when", "[One day|On {day}|One {weather} morning]"),
    ("end", "[|{Name} was happy.|They laughed.]"),
    ("thanks", "[{Name} said, “Thank you, {name2}!”|{Name} was happy again.]"),
];

pub const STORIES: &[&str] = &[
    // Counting.
    "{Name} had {n} {snacks}. {He} gave {k} to {name2}. Now {name} had {n-k} {snacks}.",
    "{Name} had {n} {snacks}. {Name2} gave {him} {k}. Now {name} had {n+k} {snacks}.",
    "{Name} had a {colour} {toy} and {name2} had a {colour2} {toy2}. {Name} gave {his} {toy} to \
     {name2}. Now {name2} had the {colour} {toy} and the {colour2} {toy2}.",
    "{Name} was hungry. {He} had {n} {snacks} and ate {k}. Now {he} had {n-k} {snacks} and was \
     happy.",
    "<when> {name} and {name2} went to {place}. They looked for {finds}. {Name} found {n} and \
     {name2} found {k}. Together they had {n+k} {finds}. <end>",
    "{Name} had {n} {finds} in a {colour} bag. But the bag had a hole, and {k} fell out. {Name} \
     counted again. {He} had only {n-k} {finds} left. [|{Name2} helped {him} to look for the \
     rest.]",
    "{Name} had {n} coins. {He} wanted a {colour} {toy}. It cost {k}. {Name} bought it [|at the \
     market] and had {n-k} left. {He} showed the {colour} {toy} to {name2}.",
    "{Name2} had a {colour} {thing}. {Name} wanted it. {Name2} said, “You can have it for {n} \
     {finds}.” {Name} had only {k}. So {he} looked for {n-k} more.",
    "{N} birds sat in a tree. Then {name} [sang|jumped|clapped], and {k} flew away. {Name2} asked, \
     “How many birds are left?” {Name} counted and said, “{N-k}.”",
    "{N} ducks swam on the lake. <when> {k} more came. {Name} counted the ducks and said, “Now \
     there are {n+k}!”",
    "{Adult} wanted to bake a cake. {Name} looked for eggs and found {n}. {Name2} found {k}. \
     {Adult} asked, “How many eggs do we have?” {Name} said, “We have {n+k}.” The cake was very \
     good.",
    // Ownership.
    "{Name} had a {toy} and {name2} had a {toy2}. [They swapped. Now {name} had the {toy2} and \
     {name2} had the {toy}.|They did not want to swap. {Name} played with the {toy} and {name2} \
     played with the {toy2}.]",
    "It was {name}'s birthday. {Name2} gave {him} a {colour} box. {Name} opened the box and \
     found a {toy}. {He} said, “Thank you, {name2}! I always wanted a {toy}.” <end>",
    "{Name} broke {name2}'s {toy}. {Name2} was very sad. {Name} said, “I am sorry. You can have my \
     {toy2}.” Then {name2} played with the {toy2} and was happy again.",
    "{Name} liked {colour} things and {name2} liked {colour2} things. {Adult} had a {colour} \
     {thing} and a {colour2} {thing2} for them. So {name} took the {thing} and {name2} took the \
     {thing2}.",
    "{Name} had a {find} in {his} left hand and a {find2} in {his} right hand. {Name2} chose the \
     [left hand and got the {find}|right hand and got the {find2}]. <end>",
    "{Adult} sent {name} to the market for {n} {snacks} and a {snack2}. [{Name} came home with {n} \
     {snacks} and a {snack2}. {Adult} said, “Well done!”|{Name} came home with {n} {snacks}. \
     {Adult} asked, “Where is the {snack2}?” {Name} had forgotten it.]",
    "{Name} found a {colour} {thing} on the way to {place}. {He} asked {name2}, “Is this your \
     {thing}?” {Name2} said, [“Yes, it is mine. Thank you!”|“No, my {thing} is {colour2}.” So \
     {name} gave it to {adult}.]",
    "{Name}'s {toy} fell into the river. {Name2} had a long stick and got the {toy} out. It was \
     wet, but {name} was happy. {He} said, “You saved my {toy}, {name2}!”",
    // Location.
    "{Name} could not find {his} {colour} {thing}. {He} looked {spot}, but it was not there. \
     {Name2} looked {spot2} and found the {thing}. <thanks>",
    "{Name} put a {thing} {spot} and a {thing2} {spot2}. Then {he} went to {place}. Later {name2} \
     asked, [“Where is the {thing}?” {Name} said, “It is {spot}.”|“Where is the {thing2}?” {Name} \
     said, “It is {spot2}.”]",
    "{Name} and {name2} played hide and seek. {Name} hid {spot}. {Name2} looked {spot2}, but \
     nobody was there. Then {he2} looked {spot}. There was {name}! <end>",
    "The door was locked. {Name} looked for the key {spot} and {name2} looked for it {spot2}. The \
     key was [{spot}, so {name} found it.|{spot2}, so {name2} found it.]",
    "{Pal} the {pet} was gone. {Name} looked {spot}. No {pet}! {Name2} looked {spot2}. No {pet}! \
     Then something {called}, and {name} said, “There you are, {pal}!”",
    "On {day} {name} went to {place}. On {tomorrow} {he} went to {place2}. {Name2} asked, “Where \
     were you on [{day}?” {Name} said, “I went to {place}.”|{tomorrow}?” {Name} said, “I went to \
     {place2}.”]",
    // Animals.
    "{Name} had a {pet}. Its name was {pal}. <when> {pal} was hungry. {Name} gave {pal} some \
     {meal}. {Pal} {called} and went back to its {home}.",
    "{Name} had a {pet} and {name2} had a {pet2}. In the night one of them [{called}. It was \
     {name}'s {pet}.|{called2}. It was {name2}'s {pet2}.]",
    "The {pet} wanted {meal} and the {pet2} wanted {meal2}. {Name} gave some {meal} to the {pet} \
     and some {meal2} to the {pet2}. The {pet} {called} and the {pet2} {called2}.",
    "A {pet} met a {pet2} near {place}. The {pet} said, “My name is {pal}. I live in a {home}.” \
     The {pet2} said, “My name is {pal2}. I live in a {home2}.” So {pal} and {pal2} were friends.",
    "{Name} said, “I am thinking of an animal. It lives in a {home}.” {Name2} asked, “Does it like \
     {meal}?” {Name} said, “Yes!” So {name2} knew that it was a {pet}.",
    "It was dark, and something {called} {spot}. {Name} was afraid. {Name2} took a lamp and looked \
     {spot}. It was only a {pet}! <end>",
    "{Name} painted a {colour} {pet} and a {colour2} {pet2}. {Name2} liked the [{colour} {pet}|\
     {colour2} {pet2}] best. {Name} gave {him2} the picture. <end>",
    "{Name} could not sleep. {Adult} read a story about a {colour} {pet} that lived in a {home}. \
     Soon {name} was asleep and dreamed of the {colour} {pet}.",
    "{Name} wrote a letter to {adult}. It said, “I have a new {pet}. Its name is {pal}.” {Adult} \
     wrote back, “I want to see {pal}! Does your {pet} like {meal}?”",
    // Cause and effect.
    "{Name} was {feeling}, so {he} {cure}. {Name2} was {feeling2}, so {he2} {cure2}. <end>",
    "It was a {weather} day. {Name} wanted to go to {place}. {Adult} said, “Take your {gear}!” So \
     {name} took {his} {gear} and went to {place}.",
    "In the morning it was {weather}, so {name} took a {gear}. In the evening it was {weather2}. \
     {Name} said, “I do not need my {gear} now. I need a {gear2}!” [|{Name2} gave {him} a {gear2}\
     .]",
    "{Name} and {name2} wanted to know who was {more}. {Adult} looked at them and said, “{Name} is \
     {more}.” So {name2} was {less}, but {he2} did not mind.",
    "{Name} was {more} than {name2}, and {name2} was {more} than {pal} the {pet}. Who was the \
     [{most}? It was {name}.|{least}? It was {pal}.]",
    "{Name} could {do}, but {name2} could not. <when> {name} showed {him2} how to {do}. Soon \
     {name2} could {do} too. They {did} together all day.",
    "{Name} liked to {do} and {name2} liked to {do2}. So in the morning they {did}, and in the \
     evening they {did2}. <end>",
    "{Name} wanted to be a {job} and {name2} wanted to be a {job2}. {Adult} asked, “What will you \
     do, [{name}?” {Name} said, “I will {work}.”|{name2}?” {Name2} said, “I will {work2}.”]",
    "<when> {name} planted a seed near {place}. The sun was warm, and the rain was soft. Soon \
     there was a {colour} flower. {Name} gave the {colour} flower to [{name2}|{adult}].",
];
