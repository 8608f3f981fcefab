// Causal attention in blocks that stay in the nearest caches, forward and backward
// (FlashAttention-2, arXiv 2307.08691). Pairs of a query and a key behind it are left out.
// A register holds as many queries, so that nothing is summed within one. Each head is
// apart from the others: it does not matter which of them a rank has.

#pragma once

#include <cmath>

#include "lanes.h"

namespace {

// Of a block: its weights fill a quarter of the first cache.
constexpr Index QUERIES = 32, KEYS = 64;

// Queries are [batch, time, heads, dim]; keys and values have `groups` heads, each for as
// many of the queries'.
struct Heads {
  Index batch, time, heads, groups, dim;
  // Two floats of a query or key that are one number: neighbours, or one of each half.
  Index halves;
  // Between two tokens.
  Index stride() const { return heads * dim; }
  Index narrow() const { return groups * dim; }
  Index each() const { return heads / groups; }
  // Where head `head` of all heads of the batch begins, and the keys that it sees.
  Index own(Index head) const { return head / heads * time * stride() + head % heads * dim; }
  Index shared(Index head) const {
    return head / heads * time * narrow() + head % heads / each() * dim;
  }
  // Of a token's row while it is worked with: whole registers.
  Index width() const { return (dim + LANES - 1) / LANES * LANES; }
};

void take(const float *from, Index stride, Index rows, Index dim, float *to, Index width) {
  for (Index t = 0; t < rows; ++t) copy(from + t * stride, dim, to + t * width);
}

void give(const float *from, Index width, Index rows, Index dim, float *to, Index stride) {
  for (Index t = 0; t < rows; ++t) copy(from + t * width, dim, to + t * stride);
}

// Turns rows by the angles of their tokens, from token `first` on (RoFormer, arXiv 2104.09864),
// or back: each number is multiplied by one of `angles`, which lie as those of the rows do.
void turn(const Heads &all, const float *angles, float way, float *rows, Index first,
          Index count) {
  if (!angles) return;
  const Index dim = all.dim, half = dim / 2;
  angles += first * dim;
  Words real, imaginary, other;
  Lanes ways;
  for (Index i = 0; i < LANES; ++i) {
    real[i] = (std::int32_t)(i & ~1), imaginary[i] = (std::int32_t)(i | 1);
    other[i] = (std::int32_t)(i ^ 1), ways[i] = i & 1 ? way : -way;
  }
  for (; count > 0; --count, rows += all.width(), angles += dim) {
    for (Index i = 0; all.halves && i < half; i += LANES) {
      const Index left = half - i;
      const Lanes a = load(rows + i, left), b = load(rows + half + i, left);
      const Lanes cosine = load(angles + i, left), sine = load(angles + half + i, left) * way;
      store(rows + i, a * cosine - b * sine, left);
      store(rows + half + i, b * cosine + a * sine, left);
    }
    for (Index i = 0; !all.halves && i < dim; i += LANES) {
      const Lanes row = load(rows + i), angle = load(angles + i, dim - i);
      const Lanes sine = __builtin_shuffle(angle, imaginary) * ways;
      store(rows + i, row * __builtin_shuffle(angle, real) + __builtin_shuffle(row, other) * sine);
    }
  }
}

// Rows become columns, in whole registers, times a factor.
void across(const float *from, Index from_width, Index rows, Index columns, float factor, float *to,
            Index to_width) {
  Words low, high;
  for (Index i = 0; i < LANES; ++i) {
    low[i] = (std::int32_t)(i / 2 + i % 2 * LANES);
    high[i] = (std::int32_t)(low[i] + LANES / 2);
  }
  for (Index row = 0; row < rows; row += LANES)
    for (Index column = 0; column < columns; column += LANES) {
      Lanes square[LANES], next[LANES];
#pragma GCC unroll 16
      for (Index i = 0; i < LANES; ++i)
        square[i] = load(from + (row + i) * from_width + column) * factor;
      // Halves of the rows are shuffled into one another as often as it takes to sort them.
#pragma GCC unroll 4
      for (Index sorted = 1; sorted < LANES; sorted *= 2) {
#pragma GCC unroll 8
        for (Index i = 0; i < LANES / 2; ++i) {
          next[2 * i] = __builtin_shuffle(square[i], square[i + LANES / 2], low);
          next[2 * i + 1] = __builtin_shuffle(square[i], square[i + LANES / 2], high);
        }
#pragma GCC unroll 16
        for (Index i = 0; i < LANES; ++i) square[i] = next[i];
      }
#pragma GCC unroll 16
      for (Index i = 0; i < LANES; ++i) store(to + (column + i) * to_width + row, square[i]);
    }
}

// Queries from `query` on that may not see a key get `hidden`.
inline Lanes mask(Lanes values, Index query, Index key, float hidden) {
  Words lane;
  for (Index i = 0; i < LANES; ++i) lane[i] = (std::int32_t)i;
  return lane < (std::int32_t)(key - query) ? Lanes{} + hidden : values;
}

// Scores of a register of queries become weights, as if the largest score so far were 0.
// Returns by how much what was summed before fades.
inline Lanes soften(float *scores, Index count, float *tops, float *sums) {
  const Lanes before = load(tops);
  Lanes top = before, sum = {};
  for (Index k = 0; k < count; ++k) {
    const Lanes score = load(scores + k * QUERIES);
    top = score > top ? score : top;
  }
  for (Index k = 0; k < count; ++k) {
    const Lanes weight = exp2(load(scores + k * QUERIES) - top);
    store(scores + k * QUERIES, weight);
    sum += weight;
  }
  const Lanes fade = exp2(before - top);
  store(tops, top);
  store(sums, load(sums) * fade + sum);
  return fade;
}

// Writes the weighted values like the queries, and for each [batch, heads, time] the binary
// logarithm of the sum of the weights, which the way back needs. Queries and keys are turned
// by `angles` [time, dim], if there are any. It computes the groups from `begin` to `end` of the batch.
void attend(const Heads *sizes, const float *query, const float *key, const float *value,
            const float *angles, float *out, float *logs, Index begin, Index end) {
  const Heads &all = *sizes;
  const Index time = all.time, dim = all.dim, width = all.width();
  const float scale = LOG2_E / std::sqrt((float)dim);
  Memory keys(time * width), values(time * width), block(QUERIES * width);
  Memory queries(width * QUERIES), results(width * QUERIES);
  Memory weights(KEYS * QUERIES), tops(QUERIES), sums(QUERIES);
  for (Index head = begin * all.each(); head < end * all.each(); ++head) {
    if (head % all.each() == 0) {
      take(key + all.shared(head), all.narrow(), time, dim, keys.start, width);
      take(value + all.shared(head), all.narrow(), time, dim, values.start, width);
      turn(all, angles, 1, keys.start, 0, time);
    }
    for (Index first = 0; first < time; first += QUERIES) {
      const Index rows = least(QUERIES, time - first), at = all.own(head) + first * all.stride();
      block.clear();
      take(query + at, all.stride(), rows, dim, block.start, width);
      turn(all, angles, 1, block.start, first, rows);
      across(block.start, width, QUERIES, width, scale, queries.start, QUERIES);
      for (Index q = 0; q < QUERIES; ++q) tops.start[q] = -INFINITY;
      sums.clear();
      results.clear();
      for (Index from = 0; from < first + rows; from += KEYS) {
        const Index count = least(KEYS, first + rows - from);
        multiply<false>({keys.start + from * width, width, 1}, queries.start, QUERIES,
                        weights.start, QUERIES, count, QUERIES, dim);
        for (Index q = 0; q < QUERIES; q += LANES) {
          float *scores = weights.start + q;
          for (Index k = from < first + q ? first + q - from : 0; k < count; ++k)
            store(scores + k * QUERIES,
                  mask(load(scores + k * QUERIES), first + q, from + k, -INFINITY));
          const Lanes fade = soften(scores, count, tops.start + q, sums.start + q);
          for (Index d = 0; d < dim; ++d) {
            float *result = results.start + d * QUERIES + q;
            store(result, load(result) * fade);
          }
        }
        multiply<true>({values.start + from * width, 1, width}, weights.start, QUERIES,
                       results.start, QUERIES, dim, QUERIES, count);
      }
      for (Index d = 0; d < dim; ++d)
        for (Index q = 0; q < QUERIES; ++q) results.start[d * QUERIES + q] /= sums.start[q];
      across(results.start, QUERIES, width, QUERIES, 1, block.start, width);
      give(block.start, width, rows, dim, out + at, all.stride());
      for (Index q = 0; q < rows; ++q)
        logs[head * time + first + q] = tops.start[q] + std::log2(sums.start[q]);
    }
  }
}

// From the gradient of the result to those of queries, keys and values.
void attend_back(const Heads *sizes, const float *query, const float *key, const float *value,
                 const float *angles, const float *out, const float *logs, const float *gradient,
                 float *to_query, float *to_key, float *to_value, Index begin, Index end) {
  const Heads &all = *sizes;
  const Index time = all.time, dim = all.dim, stride = all.stride(), narrow = all.narrow();
  const Index width = all.width();
  const float scale = 1 / std::sqrt((float)dim);
  Memory keys(time * width), values(time * width), key_sums(time * width), value_sums(time * width);
  // Blocks of queries, of what came of them, and of the gradient there: rows and columns.
  Memory query_rows(QUERIES * width), out_rows(QUERIES * width), slope_rows(QUERIES * width);
  Memory query_columns(width * QUERIES), out_columns(width * QUERIES);
  Memory slope_columns(width * QUERIES), query_sums(width * QUERIES);
  Memory weights(KEYS * QUERIES), slopes(KEYS * QUERIES), log(QUERIES);
  for (Index head = begin * all.each(); head < end * all.each(); ++head) {
    const Index shared = all.shared(head);
    if (head % all.each() == 0) {
      take(key + shared, narrow, time, dim, keys.start, width);
      take(value + shared, narrow, time, dim, values.start, width);
      turn(all, angles, 1, keys.start, 0, time);
      key_sums.clear();
      value_sums.clear();
    }
    for (Index first = 0; first < time; first += QUERIES) {
      const Index rows = least(QUERIES, time - first), at = all.own(head) + first * stride;
      // Behind the last query lies nothing of the head before.
      query_rows.clear(), out_rows.clear(), slope_rows.clear(), log.clear();
      take(query + at, stride, rows, dim, query_rows.start, width);
      take(out + at, stride, rows, dim, out_rows.start, width);
      take(gradient + at, stride, rows, dim, slope_rows.start, width);
      copy(logs + head * time + first, rows, log.start);
      turn(all, angles, 1, query_rows.start, first, rows);
      across(query_rows.start, width, QUERIES, width, scale * LOG2_E, query_columns.start, QUERIES);
      across(out_rows.start, width, QUERIES, width, 1, out_columns.start, QUERIES);
      across(slope_rows.start, width, QUERIES, width, 1, slope_columns.start, QUERIES);
      Lanes common[QUERIES / LANES] = {};
      for (Index d = 0; d < dim; ++d)
        for (Index q = 0; q < QUERIES; q += LANES)
          common[q / LANES] += load(slope_columns.start + d * QUERIES + q) *
                               load(out_columns.start + d * QUERIES + q);
      query_sums.clear();
      for (Index from = 0; from < first + rows; from += KEYS) {
        const Index count = least(KEYS, first + rows - from);
        const float *own_keys = keys.start + from * width;
        multiply<false>({own_keys, width, 1}, query_columns.start, QUERIES, weights.start, QUERIES,
                        count, QUERIES, dim);
        multiply<false>({values.start + from * width, width, 1}, slope_columns.start, QUERIES,
                        slopes.start, QUERIES, count, QUERIES, dim);
        for (Index q = 0; q < QUERIES; q += LANES)
          for (Index k = 0; k < count; ++k) {
            float *weight = weights.start + k * QUERIES + q, *slope = slopes.start + k * QUERIES + q;
            Lanes seen = exp2(load(weight) - load(log.start + q));
            if (from + k > first + q) seen = mask(seen, first + q, from + k, 0);
            store(weight, seen);
            store(slope, seen * (load(slope) - common[q / LANES]));
          }
        multiply<true>({weights.start, QUERIES, 1}, slope_rows.start, width,
                       value_sums.start + from * width, width, count, width, QUERIES);
        multiply<true>({slopes.start, QUERIES, 1}, query_rows.start, width,
                       key_sums.start + from * width, width, count, width, QUERIES);
        multiply<true>({own_keys, 1, width}, slopes.start, QUERIES, query_sums.start, QUERIES, dim,
                       QUERIES, count);
      }
      across(query_sums.start, QUERIES, width, QUERIES, scale, query_rows.start, width);
      turn(all, angles, -1, query_rows.start, first, rows);
      give(query_rows.start, width, rows, dim, to_query + at, stride);
    }
    if (head % all.each() == all.each() - 1) {
      for (Index i = 0; i < time * width; ++i) key_sums.start[i] *= scale;
      turn(all, angles, -1, key_sums.start, 0, time);
      give(key_sums.start, width, time, dim, to_key + shared, narrow);
      give(value_sums.start, width, time, dim, to_value + shared, narrow);
    }
  }
}

} // namespace
