//! The words that fill the holes of a story.
//!
//! A category has one row per thing. Its columns are the forms and facts of that thing. In a story,
//! `{toy}` means the first column, and `{toy2}` means another row of the same category.

/// Words of one kind.
pub struct Category {
    /// The names of the holes. That of a plural is that of its singular with an `s`.
    pub columns: &'static [&'static str],
    /// Phrases, one per column, with commas between them.
    pub rows: &'static [&'static str],
}

/// The children's category. A girl's row follows a boy's, so that a second name has another
/// pronoun.
pub const NAMES: usize = 0;

pub const NUMBERS: &str = "one two three four five six seven eight nine ten eleven twelve";

pub const CATEGORIES: &[Category] = &[
    Category {
        columns: &["name", "he", "him", "his"],
        rows: &[
            "Tom, he, him, his",
            "Mia, she, her, her",
            "Ben, he, him, his",
            "Anna, she, her, her",
            "Leo, he, him, his",
            "Lily, she, her, her",
            "Sam, he, him, his",
            "Emma, she, her, her",
            "Max, he, him, his",
            "Zoe, she, her, her",
            "Jack, he, him, his",
            "Ella, she, her, her",
            "Finn, he, him, his",
            "Ruby, she, her, her",
            "Noah, he, him, his",
            "Nora, she, her, her",
        ],
    },
    Category {
        columns: &["snack", "snacks"],
        rows: &[
            "apple, apples",
            "cake, cakes",
            "pear, pears",
            "egg, eggs",
            "plum, plums",
            "nut, nuts",
            "carrot, carrots",
            "orange, oranges",
            "cookie, cookies",
            "banana, bananas",
            "peach, peaches",
            "sandwich, sandwiches",
        ],
    },
    Category {
        columns: &["toy"],
        rows: &[
            "ball", "kite", "drum", "car", "doll", "boat", "train", "robot", "puzzle", "whistle",
            "scooter", "teddy",
        ],
    },
    Category {
        columns: &["colour"],
        rows: &[
            "red", "blue", "green", "yellow", "white", "black", "brown", "orange", "pink",
            "purple", "grey", "golden",
        ],
    },
    Category {
        columns: &["thing"],
        rows: &[
            "hat", "book", "key", "bag", "scarf", "cup", "ring", "coat", "pen", "map", "lamp",
            "umbrella",
        ],
    },
    Category {
        columns: &["spot"],
        rows: &[
            "under the bed",
            "in the box",
            "behind the door",
            "on the table",
            "in the kitchen",
            "under the chair",
            "behind the tree",
            "in the garden",
            "on the stairs",
            "under the blanket",
            "behind the curtain",
            "in the cupboard",
        ],
    },
    Category {
        columns: &["place"],
        rows: &[
            "the park",
            "the beach",
            "the forest",
            "the river",
            "the farm",
            "the market",
            "the lake",
            "the school",
            "the library",
            "the zoo",
        ],
    },
    // What it said, what it eats, where it lives: all different.
    Category {
        columns: &["pet", "called", "meal", "home"],
        rows: &[
            "dog, barked, bones, kennel",
            "cat, purred, fish, basket",
            "bird, sang, seeds, nest",
            "duck, quacked, bread, pond",
            "horse, neighed, hay, stable",
            "mouse, squeaked, cheese, hole",
            "cow, mooed, grass, barn",
            "owl, hooted, meat, hollow tree",
            "bear, growled, honey, cave",
            "bee, hummed, nectar, hive",
            "pig, grunted, potatoes, sty",
            "hen, clucked, corn, coop",
        ],
    },
    Category {
        columns: &["pal"],
        rows: &["Rex", "Coco", "Spot", "Daisy", "Lucky", "Pip", "Fluffy", "Buddy"],
    },
    Category { columns: &["adult"], rows: &["Mum", "Dad", "Grandma", "Grandpa"] },
    // What one takes outside in such weather.
    Category {
        columns: &["weather", "gear"],
        rows: &[
            "rainy, umbrella",
            "sunny, hat",
            "cold, coat",
            "windy, kite",
            "snowy, sledge",
            "foggy, lamp",
        ],
    },
    Category {
        columns: &["day", "tomorrow"],
        rows: &[
            "Monday, Tuesday",
            "Tuesday, Wednesday",
            "Wednesday, Thursday",
            "Thursday, Friday",
            "Friday, Saturday",
            "Saturday, Sunday",
            "Sunday, Monday",
        ],
    },
    // Opposites.
    Category {
        columns: &["more", "less", "most", "least"],
        rows: &[
            "taller, shorter, tallest, shortest",
            "older, younger, oldest, youngest",
            "faster, slower, fastest, slowest",
            "stronger, weaker, strongest, weakest",
            "louder, quieter, loudest, quietest",
            "braver, shyer, bravest, shyest",
        ],
    },
    // A feeling and what helps.
    Category {
        columns: &["feeling", "cure"],
        rows: &[
            "hungry, ate some soup",
            "tired, went to bed",
            "thirsty, drank some water",
            "cold, put on a coat",
            "bored, read a book",
            "dirty, took a bath",
            "hot, swam in the lake",
            "lonely, called a friend",
        ],
    },
    Category {
        columns: &["find", "finds"],
        rows: &[
            "shell, shells",
            "stone, stones",
            "feather, feathers",
            "flower, flowers",
            "coin, coins",
            "leaf, leaves",
            "button, buttons",
            "marble, marbles",
            "stick, sticks",
            "bead, beads",
        ],
    },
    Category {
        columns: &["do", "did"],
        rows: &[
            "sing, sang",
            "dance, danced",
            "swim, swam",
            "paint, painted",
            "read, read",
            "cook, cooked",
            "climb, climbed",
            "skate, skated",
            "draw, drew",
            "run, ran",
        ],
    },
    // A trade and its work.
    Category {
        columns: &["job", "work"],
        rows: &[
            "baker, bake bread",
            "farmer, feed the cows",
            "doctor, help sick people",
            "pilot, fly planes",
            "teacher, teach children",
            "sailor, sail the sea",
            "gardener, grow flowers",
            "driver, drive a bus",
            "singer, sing songs",
            "painter, paint pictures",
        ],
    },
];
