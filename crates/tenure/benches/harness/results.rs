//! Collects the figures of all rounds, and prints their medians, ranges and ratios.

use std::fmt;

use super::contestants::{BASELINE, CURRENT, PACKED};

/// A goal for a figure of [`CURRENT`] and of [`PACKED`]. The median over all rounds is compared with the goal.
#[derive(Clone, Copy)]
pub(crate) enum Goal {
    /// An upper limit for the figure itself.
    Max(f64),
    /// An upper limit for the ratio to the named contestant.
    MaxRatio(f64, &'static str),
    /// A lower limit for the ratio to the named contestant.
    MinRatio(f64, &'static str),
}

/// The figures of one shape, in the order in which they were first recorded.
#[derive(Default)]
pub(crate) struct Results {
    figures: Vec<Figure>,
}

struct Figure {
    name: String,
    /// Each contestant's name, with its value in each round.
    values: Vec<(String, Vec<f64>)>,
}

impl Results {
    /// Records one run's figures, and shows them as progress.
    pub(crate) fn record(&mut self, contestant: &str, figures: &[(impl AsRef<str>, f64)]) {
        for (name, value) in figures {
            eprintln!("  {contestant}: {} = {}", name.as_ref(), rounded(*value));
            self.values_mut(name.as_ref(), contestant).push(*value);
        }
    }

    fn values_mut(&mut self, name: &str, contestant: &str) -> &mut Vec<f64> {
        let at = self.figures.iter().position(|figure| figure.name == name).unwrap_or_else(|| {
            self.figures.push(Figure { name: name.to_owned(), values: Vec::new() });
            self.figures.len() - 1
        });
        let values = &mut self.figures[at].values;
        let at = values.iter().position(|(name, _)| name == contestant).unwrap_or_else(|| {
            values.push((contestant.to_owned(), Vec::new()));
            values.len() - 1
        });
        &mut values[at].1
    }

    /// Divides each figure by the same contestant's figure in the same round of `other`.
    pub(crate) fn relative_to(&self, other: &Results) -> Results {
        let mut relative = Results::default();
        for (figure, theirs) in self.figures.iter().filter_map(|figure| Some((figure, other.figure(&figure.name)?))) {
            for (contestant, values) in &figure.values {
                if let Some(divisors) = theirs.of(contestant) {
                    *relative.values_mut(&figure.name, contestant) = ratios(values, divisors);
                }
            }
        }
        relative
    }

    fn figure(&self, name: &str) -> Option<&Figure> {
        self.figures.iter().find(|figure| figure.name == name)
    }

    /// Prints all figures. `goals` pairs the names of figures with their goals.
    pub(crate) fn print(&self, title: &str, goals: &[(&str, Goal)]) {
        println!("\n== {title}\nEach value is a median, followed by the range. Ratios are taken within each round.");
        for figure in &self.figures {
            figure.print();
            goals.iter().filter(|(name, _)| *name == figure.name).for_each(|(_, goal)| figure.print_goal(*goal));
        }
    }
}

impl Figure {
    fn of(&self, contestant: &str) -> Option<&[f64]> {
        self.values.iter().find(|(name, _)| name == contestant).map(|(_, values)| values.as_slice())
    }

    /// Prints each contestant's values and ratio to the baseline, and the current build's ratio to each release.
    fn print(&self) {
        println!("{}", self.name);
        for (name, values) in &self.values {
            let mut line = format!("  {name:<9} {:<30}", Spread::of(values).to_string());
            let references = self.values.iter().filter(|(other, _)| other != name);
            let is_shown = |other: &str| other == BASELINE || name == PACKED || (name == CURRENT && other != PACKED);
            for (other, divisors) in references.filter(|(other, divisors)| is_shown(other) && !divisors.contains(&0.0))
            {
                line += &format!("{:<38}", format!("{} x {other}", Spread::of(&ratios(values, divisors))));
            }
            println!("{}", line.trim_end());
        }
    }

    fn print_goal(&self, goal: Goal) {
        if self.of(PACKED).is_none() {
            return println!("  {:<9} {}", "goal", self.outcome(goal, CURRENT));
        }
        for contestant in [CURRENT, PACKED].into_iter().filter(|contestant| self.of(contestant).is_some()) {
            println!("  {:<9} {} by {contestant}", "goal", self.outcome(goal, contestant));
        }
    }

    /// Describes a goal, and whether the contestant has met it.
    fn outcome(&self, goal: Goal, contestant: &str) -> String {
        let ours = self.of(contestant);
        let times = |other| Some(Spread::of(&ratios(ours?, self.of(other)?)).median);
        let (text, is_met) = match goal {
            Goal::Max(limit) => (format!("at most {limit}"), ours.map(|ours| Spread::of(ours).median <= limit)),
            Goal::MaxRatio(limit, other) => {
                (format!("at most {limit} x {other}"), times(other).map(|ratio| ratio <= limit))
            }
            Goal::MinRatio(limit, other) => {
                (format!("at least {limit} x {other}"), times(other).map(|ratio| ratio >= limit))
            }
        };
        let outcome = is_met.map_or("not measured", |is_met| if is_met { "met" } else { "MISSED" });
        format!("{text}: {outcome}")
    }
}

fn ratios(values: &[f64], divisors: &[f64]) -> Vec<f64> {
    values.iter().zip(divisors).map(|(value, divisor)| value / divisor).collect()
}

/// The median and the range of some values.
pub(crate) struct Spread {
    pub(crate) min: f64,
    pub(crate) median: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// Panics if there are no values.
    pub(crate) fn of(values: &[f64]) -> Spread {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let last = sorted.len() - 1;
        Spread { min: sorted[0], median: f64::midpoint(sorted[last / 2], sorted[last.div_ceil(2)]), max: sorted[last] }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({} to {})", rounded(self.median), rounded(self.min), rounded(self.max))
    }
}

/// Formats a value with three significant digits, but with at most three decimal places.
pub(crate) fn rounded(value: f64) -> String {
    let decimals = [100.0, 10.0, 1.0].iter().filter(|limit| value.abs() < **limit).count();
    format!("{value:.decimals$}")
}
