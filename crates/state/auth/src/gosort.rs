//! A port of Go's `sort.Sort` that reproduces its order of equal elements.
//!
//! etcd sorts a role's permissions by key alone, with an unstable sort, and a later grant updates
//! only the first permission with its key. The order of equal keys therefore affects both the
//! stored rows and the result of grants. Matching that order requires the same algorithm:
//! pattern-defeating quicksort, which Go has used since 1.19. For up to twelve elements, this is an
//! insertion sort.

/// The maximum length of ranges that are sorted by insertion.
const INSERTION_SORT_LEN_MAX: usize = 12;
/// The minimum range length for a median-of-nine pivot and for a partial insertion sort.
const LARGE_RANGE_LEN_MIN: usize = 50;
/// The maximum number of out-of-order pairs that the partial insertion sort fixes.
const SHIFTS_MAX: usize = 5;
/// The number of swaps that pivot selection counts if all nine samples are in descending order.
const PIVOT_SWAPS_MAX: usize = 12;

/// Sorts like Go's `sort.Sort`.
pub(crate) fn sort<T>(data: &mut [T], is_less: impl Fn(&T, &T) -> bool) {
    let len = data.len();
    if len > 1 {
        let mut sorter = Sorter { data, is_less };
        sorter.quicksort(0, len, bit_length(len));
    }
}

/// Returns the number of bits needed to represent `n`.
fn bit_length(n: usize) -> u32 {
    usize::BITS - n.leading_zeros()
}

/// The probable order of a range, estimated from a few elements.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OrderHint {
    Ascending,
    Descending,
    Unknown,
}

struct Sorter<'a, T, L> {
    data: &'a mut [T],
    is_less: L,
}

impl<T, L: Fn(&T, &T) -> bool> Sorter<'_, T, L> {
    fn is_less(&self, a: usize, b: usize) -> bool {
        (self.is_less)(&self.data[a], &self.data[b])
    }

    /// Sorts `start..end`. Falls back to heap sort after `bad_pivot_budget` unbalanced partitions.
    fn quicksort(&mut self, mut start: usize, mut end: usize, mut bad_pivot_budget: u32) {
        let mut was_balanced = true;
        let mut was_partitioned = true;
        loop {
            let len = end - start;
            if len <= INSERTION_SORT_LEN_MAX {
                return self.insertion_sort(start, end);
            }
            if bad_pivot_budget == 0 {
                return self.heap_sort(start, end);
            }

            if !was_balanced {
                self.break_patterns(start, end);
                bad_pivot_budget -= 1;
            }

            let (mut pivot, mut hint) = self.choose_pivot(start, end);
            if hint == OrderHint::Descending {
                self.data[start..end].reverse();
                pivot = (end - 1) - (pivot - start);
                hint = OrderHint::Ascending;
            }

            let seems_sorted = was_balanced && was_partitioned && hint == OrderHint::Ascending;
            if seems_sorted && self.partial_insertion_sort(start, end) {
                return;
            }

            // The element before the range is not larger than any element in it. A pivot that is
            // not larger than this element is therefore the minimum of the range.
            if start > 0 && !self.is_less(start - 1, pivot) {
                start = self.partition_equals(start, end, pivot);
                continue;
            }

            let (middle, is_already_partitioned) = self.partition(start, end, pivot);
            was_partitioned = is_already_partitioned;
            let left_len = middle - start;
            let right_len = end - middle;
            was_balanced = left_len.min(right_len) >= len / 8;

            if left_len < right_len {
                self.quicksort(start, middle, bad_pivot_budget);
                start = middle + 1;
            } else {
                self.quicksort(middle + 1, end, bad_pivot_budget);
                end = middle;
            }
        }
    }

    fn insertion_sort(&mut self, start: usize, end: usize) {
        for i in start + 1..end {
            let mut j = i;
            while j > start && self.is_less(j, j - 1) {
                self.data.swap(j, j - 1);
                j -= 1;
            }
        }
    }

    fn heap_sort(&mut self, start: usize, end: usize) {
        let len = end - start;
        for root in (0..=(len - 1) / 2).rev() {
            self.sift_down(root, len, start);
        }

        for last_index in (0..len).rev() {
            self.data.swap(start, start + last_index);
            self.sift_down(0, last_index, start);
        }
    }

    /// Restores the heap property below `root`, in the heap of `len` elements at `heap_start`.
    fn sift_down(&mut self, mut root: usize, len: usize, heap_start: usize) {
        loop {
            let mut child = 2 * root + 1;
            if child >= len {
                return;
            }
            if child + 1 < len && self.is_less(heap_start + child, heap_start + child + 1) {
                child += 1;
            }
            if !self.is_less(heap_start + root, heap_start + child) {
                return;
            }

            self.data.swap(heap_start + root, heap_start + child);
            root = child;
        }
    }

    /// Partitions the range into elements less than the pivot, the pivot, and the rest. Returns the
    /// new position of the pivot, and whether no other element moved.
    fn partition(&mut self, start: usize, end: usize, pivot: usize) -> (usize, bool) {
        self.data.swap(start, pivot);
        let mut i = start + 1;
        let mut j = end - 1;
        let mut is_already_partitioned = true;

        loop {
            while i <= j && self.is_less(i, start) {
                i += 1;
            }
            while i <= j && !self.is_less(j, start) {
                j -= 1;
            }
            if i > j {
                break;
            }

            self.data.swap(i, j);
            i += 1;
            j -= 1;
            is_already_partitioned = false;
        }

        self.data.swap(j, start);
        (j, is_already_partitioned)
    }

    /// Partitions a range whose minimum is the pivot into equal elements followed by larger ones.
    /// Returns the index of the first larger element.
    fn partition_equals(&mut self, start: usize, end: usize, pivot: usize) -> usize {
        self.data.swap(start, pivot);
        let mut i = start + 1;
        let mut j = end - 1;

        loop {
            while i <= j && !self.is_less(start, i) {
                i += 1;
            }
            while i <= j && self.is_less(start, j) {
                j -= 1;
            }
            if i > j {
                return i;
            }

            self.data.swap(i, j);
            i += 1;
            j -= 1;
        }
    }

    /// Tries to sort a nearly sorted range with a few shifts, and returns whether it is sorted.
    /// Shifts to the left may continue beyond `start`, as in Go.
    fn partial_insertion_sort(&mut self, start: usize, end: usize) -> bool {
        let mut i = start + 1;
        for _ in 0..SHIFTS_MAX {
            while i < end && !self.is_less(i, i - 1) {
                i += 1;
            }
            if i == end {
                return true;
            }
            if end - start < LARGE_RANGE_LEN_MIN {
                return false;
            }

            self.data.swap(i, i - 1);

            // Shift the smaller element of the pair to the left, and the larger one to the right.
            if i - start >= 2 {
                let mut j = i - 1;
                while j >= 1 && self.is_less(j, j - 1) {
                    self.data.swap(j, j - 1);
                    j -= 1;
                }
            }
            if end - i >= 2 {
                let mut j = i + 1;
                while j < end && self.is_less(j, j - 1) {
                    self.data.swap(j, j - 1);
                    j += 1;
                }
            }
        }
        false
    }

    /// Moves three elements to pseudo-random positions, which depend only on the length.
    fn break_patterns(&mut self, start: usize, end: usize) {
        let len = end - start;
        if len < 8 {
            return;
        }

        let mut rng_state = len as u64;
        let mask = (1u64 << bit_length(len)) - 1;
        let middle = start + (len / 4) * 2;
        for index in middle - 1..=middle + 1 {
            rng_state ^= rng_state << 13;
            rng_state ^= rng_state >> 7;
            rng_state ^= rng_state << 17;

            // The mask is less than twice the length, so one subtraction brings the offset into
            // range.
            let mut target_offset = (rng_state & mask) as usize;
            if target_offset >= len {
                target_offset -= len;
            }
            self.data.swap(index, start + target_offset);
        }
    }

    fn choose_pivot(&self, start: usize, end: usize) -> (usize, OrderHint) {
        let len = end - start;
        let mut swap_count = 0;
        let quarter_len = len / 4;
        let mut candidates =
            [start + quarter_len, start + quarter_len * 2, start + quarter_len * 3];
        if len >= 8 {
            if len >= LARGE_RANGE_LEN_MIN {
                candidates =
                    candidates.map(|i| self.median_index([i - 1, i, i + 1], &mut swap_count));
            }
            candidates[1] = self.median_index(candidates, &mut swap_count);
        }

        let hint = match swap_count {
            0 => OrderHint::Ascending,
            PIVOT_SWAPS_MAX => OrderHint::Descending,
            _ => OrderHint::Unknown,
        };
        (candidates[1], hint)
    }

    /// Returns the index of the median of three elements, and adds the number of swaps needed to
    /// order them to `swap_count`.
    fn median_index(&self, [a, b, c]: [usize; 3], swap_count: &mut usize) -> usize {
        let (a, b) = self.order_pair(a, b, swap_count);
        let (b, _) = self.order_pair(b, c, swap_count);
        let (_, b) = self.order_pair(a, b, swap_count);
        b
    }

    /// Returns the two indexes with the smaller element's first, and counts a swap if needed.
    fn order_pair(&self, a: usize, b: usize, swap_count: &mut usize) -> (usize, usize) {
        if self.is_less(b, a) {
            *swap_count += 1;
            (b, a)
        } else {
            (a, b)
        }
    }
}

#[cfg(test)]
mod tests;
