//! Orders sequential nodes. Their numbers are signed 32-bit integers that wrap around.
//!
//! After 2 147 483 647 creations, ZooKeeper 3.5 continues with the lowest negative number, and newer servers repeat the
//! highest. Nodes are then ordered by the transactions that created them.

/// The 2³² numbers form a circle. If two neighbouring nodes are at least this far apart on the circle, they must be the
/// newest node and the oldest.
const WRAPAROUND_GAP: u32 = 4_000_000_000;

/// Parses a sequence number in the server's format, `%010d`.
pub(crate) fn number(digits: &str) -> Option<i32> {
    let is_valid = match digits.as_bytes() {
        [first, ..] if digits.len() == 10 => *first != b'+',
        [b'-', ..] => digits.len() == 11,
        _ => false,
    };
    if is_valid { digits.parse().ok() } else { None }
}

/// Sorts by number, oldest first. Returns `false` if the numbers don't determine the order.
pub(crate) fn sort<T>(nodes: &mut [T], number: impl Fn(&T) -> i32) -> bool {
    nodes.sort_by_key(|node| number(node) as u32);
    if nodes.len() < 2 {
        return true;
    }
    // After the highest number, old servers wrap around, but newer servers keep issuing that number.
    if nodes.iter().any(|node| number(node) == i32::MAX) {
        return false;
    }
    let unsigned = |at: usize| number(&nodes[at % nodes.len()]) as u32;
    let newest = (0..nodes.len()).find(|&at| unsigned(at + 1).wrapping_sub(unsigned(at)) >= WRAPAROUND_GAP);
    if let Some(newest) = newest {
        let oldest = (newest + 1) % nodes.len();
        nodes.rotate_left(oldest);
    }
    newest.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn numbers_are_read_as_the_dotnet_library_reads_them() {
        for (digits, expected) in [
            ("", None),
            ("0000000002", Some(2)),
            ("000000002", None),
            ("00000000112", None),
            ("-000000002", Some(-2)),
            ("0000000402", Some(402)),
            ("2147483647", Some(i32::MAX)),
            ("-000000001", Some(-1)),
            ("-2147483648", Some(i32::MIN)),
            (" 000000002", None),
            ("000000002 ", None),
            ("+000000002", None),
            ("9999999999", None),
        ] {
            assert_eq!(number(digits), expected, "{digits:?}");
        }
    }

    fn sorted(numbers: &[i32]) -> Option<Vec<i32>> {
        let mut numbers = numbers.to_vec();
        sort(&mut numbers, |&number| number).then_some(numbers)
    }

    #[test]
    fn queue_starts_after_the_large_gap() {
        const MIN: i32 = i32::MIN;
        const MAX: i32 = i32::MAX;
        for (numbers, expected) in [
            (vec![], vec![]),
            (vec![7], vec![7]),
            (vec![MAX], vec![MAX]),
            (vec![5, 3, 1], vec![1, 3, 5]),
            (
                vec![-1_000_000_000, -1_000_000_050, -1_000_000_500],
                vec![-1_000_000_500, -1_000_000_050, -1_000_000_000],
            ),
            (vec![MAX - 1, MAX - 100, MIN, MIN + 9, MIN + 90], vec![MAX - 100, MAX - 1, MIN, MIN + 9, MIN + 90]),
            (vec![1, 15, 6, -1, -3], vec![-3, -1, 1, 6, 15]),
        ] {
            assert_eq!(sorted(&numbers), Some(expected), "{numbers:?}");
        }
    }

    #[test]
    fn ambiguous_numbers_are_detected() {
        const MIN: i32 = i32::MIN;
        const MAX: i32 = i32::MAX;
        for numbers in [
            vec![4, 2, 0, MAX - 1, MAX - 3, MAX - 5],
            vec![-300, -301, -302, MIN, MIN + 10, MIN + 100],
            vec![MIN, 2_000_000],
            // Newer servers issue the highest number again, even after they have issued the lowest.
            vec![MAX, MAX],
            vec![MAX, MIN],
            vec![MAX - 1, MAX],
        ] {
            assert_eq!(sorted(&numbers), None, "{numbers:?}");
        }
    }

    proptest! {
        #[test]
        fn queue_is_sorted_from_any_first_number(start in any::<i32>(), steps in prop::collection::vec(1..1000i32, 1..50)) {
            let queue: Vec<i32> = steps.iter().scan(start, |at, step| { *at = at.wrapping_add(*step); Some(*at) }).collect();
            let mut shuffled = queue.clone();
            shuffled.reverse();
            let expected = (queue.len() < 2 || !queue.contains(&i32::MAX)).then_some(queue);
            prop_assert_eq!(sorted(&shuffled), expected);
        }
    }
}
