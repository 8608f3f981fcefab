// Kernels that replace several passes of libtorch's operators with one. `scripts/ptx.py` compiles
// this file into `fused.ptx`, and `fused/` launches it in blocks of 256 threads.
//
// Every parameter is 64 bits wide; a float travels as its bit pattern. Tensors are contiguous and
// 16-byte aligned. Arithmetic is in float32. No result depends on the order in which threads run:
// the only atomic is an integer maximum.

typedef unsigned long long u64;
typedef unsigned u32;

#define DEVICE static __device__ __forceinline__
#define KERNEL extern "C" __global__ void
#define EACH(i, count) _Pragma("unroll") for (int i = 0; i < count; ++i)

DEVICE u64 thread_index() { return (u64)blockIdx.x * blockDim.x + threadIdx.x; }
DEVICE float f32(u32 bits) { return __uint_as_float(bits); }

template <int N> struct Floats {
  float at[N];
};

// Two 16-bit values in a word. sm_75 has no instruction for bfloat16.
struct Bf16 {
  DEVICE float low(u32 pair) { return f32(pair << 16); }
  DEVICE float high(u32 pair) { return f32(pair & 0xffff0000); }
  DEVICE u32 pack(float low, float high) { return __byte_perm(round(low), round(high), 0x7632); }
  // To nearest even, in the high half.
  DEVICE u32 round(float value) {
    u32 bits = __float_as_uint(value);
    return value != value ? 0x7fff0000 : bits + 0x7fff + (bits >> 16 & 1);
  }
};

template <class T> DEVICE Floats<8> unpack(uint4 v) {
  return {T::low(v.x), T::high(v.x), T::low(v.y), T::high(v.y),
          T::low(v.z), T::high(v.z), T::low(v.w), T::high(v.w)};
}

template <class T> DEVICE uint4 pack(Floats<8> v) {
  return {T::pack(v.at[0], v.at[1]), T::pack(v.at[2], v.at[3]), T::pack(v.at[4], v.at[5]),
          T::pack(v.at[6], v.at[7])};
}

DEVICE Floats<8> load8(const float4 *from) {
  float4 a = __ldg(from), b = __ldg(from + 1);
  return {a.x, a.y, a.z, a.w, b.x, b.y, b.z, b.w};
}

// Float8, from bfloat16.

// Magnitudes order as their bits do.
DEVICE u32 magnitude(float value) { return __float_as_uint(value) & 0x7fffffff; }

// NaN counts as infinity, which an all-reduce cannot drop. Either makes the matmul's result
// non-finite through the inverse scale.
DEVICE void raise(u32 *amax, u32 bits) { atomicMax(amax, min(bits, 0x7f800000u)); }

// Raises one of 1,024 `peaks`, unless that is null, to the largest magnitude in a warp's bfloat16
// vectors. Read as bfloat16, the peaks have the amax of all vectors.
DEVICE void note_peak(u32 *peaks, uint4 raw) {
  if (!peaks) return;
  u32 most = 0;
  EACH(i, 8) most = max(most, magnitude(unpack<Bf16>(raw).at[i]));
  EACH(k, 5) most = max(most, __shfl_xor_sync(~0u, most, 1 << k));
  if (threadIdx.x % 32 == 0) raise(peaks + thread_index() / 32 % 1024, most);
}

// Raises `out[row * step]` to the largest magnitude of each row. One warp per row.
KERNEL amax_rows(u32 *out, const uint4 *x, u64 rows, u64 width, u64 step) {
  u64 row = thread_index() / 32;
  if (row >= rows) return;
  u32 lane = threadIdx.x % 32, vectors = width / 8, most = 0;
  x += row * vectors;
#pragma unroll 1
  for (u32 at = lane; at < vectors; at += 4 * 32) {
    uint4 raw[4];
    EACH(k, 4) raw[k] = __ldg(x + min(at + 32 * k, vectors - 1));
    EACH(k, 4) EACH(i, 8) most = max(most, magnitude(unpack<Bf16>(raw[k]).at[i]));
  }
  EACH(k, 5) most = max(most, __shfl_xor_sync(~0u, most, 1 << k));
  if (lane == 0) raise(out + row * step, most);
}

// The same for each column. One thread per 64 rows of 8 columns.
KERNEL amax_columns(u32 *out, const uint4 *x, u64 rows, u64 width) {
  u64 vectors = width / 8, first = thread_index() / vectors * 64, column = thread_index() % vectors;
  if (first >= rows) return;
  u32 most[8] = {};
#pragma unroll 1
  for (u64 row = first; row < min(first + 64, rows); row += 4) {
    uint4 raw[4];
    EACH(k, 4) raw[k] = __ldg(x + (row + k) * vectors + column);
    EACH(k, 4) EACH(i, 8) most[i] = max(most[i], magnitude(unpack<Bf16>(raw[k]).at[i]));
  }
  EACH(i, 8) raise(out + 8 * column + i, most[i]);
}

// `float8::scale` and its reciprocal. `mask` may round the scale down to a power of two.
KERNEL float8_scales(float *scale, float *inverse, const float *amax, u64 count, u64 largest,
                     u64 mask) {
  u64 i = thread_index();
  if (i >= count) return;
  float exact = 1.0 / fmax((double)amax[i], 1e-12) * (double)f32(largest);
  float rounded = f32(__float_as_uint(exact) & mask);
  scale[i] = rounded;
  inverse[i] = 1.0f / rounded;
}

// E4M3 or E5M2. The instructions that convert to them need sm_89.
struct Float8 {
  u32 shift, offset;
  float least_normal;

  __device__ Float8(u32 mantissa) : shift(23 - mantissa) {
    u32 least = 129 - (64 >> mantissa);
    least_normal = f32(least << 23);
    offset = (shift << 23) + (-((least + shift) << mantissa) & 0xff);
  }

  // The code of a magnitude that is in range, in the low byte. Adding a number whose last place is
  // that of the float8 value rounds to nearest even, and leaves the significand in the low bits.
  __device__ u32 code(float value) const {
    u32 magic = (__float_as_uint(fmaxf(value, least_normal)) & 0x7f800000) + offset;
    return __float_as_uint(value + f32(magic)) + (magic >> shift);
  }

  // Eight values times a scale that brings them into range.
  __device__ uint2 pack(Floats<8> values, float scale) const {
    u32 codes[8], signs[8];
    EACH(i, 8) codes[i] = code(fabsf(values.at[i]) * scale);
    EACH(i, 8) signs[i] = __float_as_uint(values.at[i]);
    return {word(codes, signs), word(codes + 4, signs + 4)};
  }

  DEVICE u32 word(const u32 *codes, const u32 *signs) {
    return gather(codes, 0x40) & 0x7f7f7f7f | gather(signs, 0x73) & 0x80808080;
  }

  // One byte of each of four words.
  DEVICE u32 gather(const u32 *of, u32 bytes) {
    return __byte_perm(__byte_perm(of[0], of[1], bytes), __byte_perm(of[2], of[3], bytes), 0x5410);
  }
};

// A thread transposes 8 x 8 elements in registers. A warp covers 32 x 64, so that it writes whole
// sectors of a matrix and of its transpose, and a block 128 x 128.
DEVICE ulonglong2 tile_of_thread(u32 across) {
  u32 tiles = (across + 15) / 16, t = threadIdx.x;
  return {blockIdx.x / tiles * 16 + t / 32 % 4 * 4 + t % 4,
          blockIdx.x % tiles * 16 + t / 128 * 8 + t / 4 % 8};
}

// Writes a matrix with scaled rows, its transpose with scaled columns, or both; an output may be null.
KERNEL float8_cast(uint2 *straight, uint2 *transposed, const uint4 *x, u64 rows, u64 width,
                   const float *row_scales, u64 row_step, const float *column_scales,
                   u64 column_step, u64 mantissa) {
  u32 down = rows / 8, across = width / 8;
  auto [r, c] = tile_of_thread(across);
  if (r >= down || c >= across) return;
  Float8 format(mantissa);
  Floats<8> tile[8];
  EACH(i, 8) tile[i] = unpack<Bf16>(__ldg(x + (8 * r + i) * across + c));
  if (straight) EACH(i, 8) {
    float scale = __ldg(row_scales + (8 * r + i) * row_step);
    straight[(8 * r + i) * across + c] = format.pack(tile[i], scale);
  }
  if (transposed) EACH(j, 8) {
    Floats<8> column;
    EACH(i, 8) column.at[i] = tile[i].at[j];
    float scale = __ldg(column_scales + (8 * c + j) * column_step);
    transposed[(8 * c + j) * down + r] = format.pack(column, scale);
  }
}

// Transposes a matrix of bytes, in the tiles of `float8_cast`.
KERNEL float8_transpose(uint2 *out, const uint2 *x, u64 rows, u64 width) {
  u32 down = rows / 8, across = width / 8;
  auto [r, c] = tile_of_thread(across);
  if (r >= down || c >= across) return;
  uint2 tile[8];
  EACH(i, 8) tile[i] = __ldg(x + (8 * r + i) * across + c);
  EACH(j, 8) {
    u32 words[8], bytes = 0x40 + j % 4 * 0x11;
    EACH(i, 8) words[i] = j < 4 ? tile[i].x : tile[i].y;
    out[(8 * c + j) * down + r] = {Float8::gather(words, bytes), Float8::gather(words + 4, bytes)};
  }
}

// From float32 through bfloat16 to E4M3. One thread per 8 elements, as in all element-wise kernels.
KERNEL float8_pack(uint2 *out, const float4 *master, u64 length, const float *scale) {
  u64 i = thread_index();
  if (8 * i >= length) return;
  out[i] = Float8(3).pack(unpack<Bf16>(pack<Bf16>(load8(master + 2 * i))), *scale);
}

// Multiplies a float32 matrix by a factor for each row and one for each column.
KERNEL float8_rescale(uint4 *out, const float4 *x, u64 length, u64 width, const float *row_factors,
                      const float4 *column_factors) {
  u64 i = thread_index(), vectors = width / 8;
  if (8 * i >= length) return;
  Floats<8> values = load8(x + 2 * i), columns = load8(column_factors + 2 * (i % vectors));
  float row = row_factors[i / vectors];
  EACH(k, 8) values.at[k] = values.at[k] * row * columns.at[k];
  out[i] = pack<Bf16>(values);
}

// Gradient accumulation.

struct F16 {
  DEVICE float low(u32 pair) {
    float value;
    asm("cvt.f32.f16 %0, %1;" : "=f"(value) : "h"((unsigned short)pair));
    return value;
  }
  DEVICE float high(u32 pair) { return low(pair >> 16); }
  DEVICE u32 pack(float low, float high) { return __byte_perm(round(low), round(high), 0x5410); }
  DEVICE u32 round(float value) {
    unsigned short bits;
    asm("cvt.rn.f16.f32 %0, %1;" : "=h"(bits) : "f"(value));
    return bits;
  }
};

// Defines NAME_bf16 and NAME_f16, which call the template NAME.
#define KERNELS(name, parameters, arguments)              \
  KERNEL name##_bf16 parameters { name<Bf16> arguments; } \
  KERNEL name##_f16 parameters { name<F16> arguments; }

template <class T> DEVICE float4 load4(const void *from, u64 i) {
  uint2 v = __ldg((const uint2 *)from + i);
  return {T::low(v.x), T::high(v.x), T::low(v.y), T::high(v.y)};
}

template <> __device__ __forceinline__ float4 load4<float>(const void *from, u64 i) {
  return __ldg((const float4 *)from + i);
}

DEVICE float4 operator+(float4 a, float4 b) { return {a.x + b.x, a.y + b.y, a.z + b.z, a.w + b.w}; }

// Sums in float32.
struct Wide {
  typedef float4 Vector;
  DEVICE float4 add(float4 a, float4 b) { return a + b; }
  DEVICE float4 read(Vector v) { return v; }
  DEVICE Vector write(float4 v) { return v; }
};

// Sums in bfloat16: every addition rounds.
struct Narrow {
  typedef uint2 Vector;
  DEVICE float4 add(float4 a, float4 b) { return read(write(a + b)); }
  DEVICE float4 read(Vector v) {
    return {Bf16::low(v.x), Bf16::high(v.x), Bf16::low(v.y), Bf16::high(v.y)};
  }
  DEVICE Vector write(float4 v) { return {Bf16::pack(v.x, v.y), Bf16::pack(v.z, v.w)}; }
};

// Sets `out` to the sum of at most 1,024 rows in tree order (TRAJ-1), or adds that sum. Eight rows
// are loaded at a time, and their sums are joined by a binary counter. The tree is padded with -0,
// which changes no sum. One thread per 4 elements.
template <class T, class S = Wide>
DEVICE void sum_tree(typename S::Vector *out, const void *parts, u64 length, u64 stride, u32 count,
                     bool adds) {
  u64 i = thread_index();
  if (4 * i >= length) return;
  float4 sum, held[7];
#pragma unroll 1
  for (u32 group = 0; 8 * group < count || (group & group - 1); ++group) {
    float4 v[8];
    EACH(k, 8) {
      u32 row = 8 * group + k;
      v[k] = load4<T>(parts, min(row, count - 1) * (stride / 4) + i);
      if (row >= count) v[k] = {-0.0f, -0.0f, -0.0f, -0.0f};
    }
    sum = S::add(S::add(S::add(v[0], v[1]), S::add(v[2], v[3])),
                 S::add(S::add(v[4], v[5]), S::add(v[6], v[7])));
    EACH(level, 7) {
      if (group >> level & 1) sum = S::add(held[level], sum);
      held[level] = sum;
      if (!(group >> level & 1)) break;
    }
  }
  out[i] = S::write(adds ? S::add(S::read(out[i]), sum) : sum);
}

KERNELS(sum_tree, (float4 *out, const void *parts, u64 length, u64 stride, u64 count, u64 adds),
        (out, parts, length, stride, count, adds))

KERNEL sum_tree_f32(float4 *out, const void *parts, u64 length, u64 stride, u64 count, u64 adds) {
  sum_tree<float>(out, parts, length, stride, count, adds);
}

KERNEL narrow_tree_bf16(uint2 *out, const void *parts, u64 length, u64 stride, u64 count,
                        u64 adds) {
  sum_tree<Bf16, Narrow>(out, parts, length, stride, count, adds);
}

// Sets `out` to 16-bit values, or adds them. A thread takes two groups of 4 that are a block apart,
// so that each access of a warp is contiguous.
template <class T> DEVICE void widen(float4 *out, const void *x, u64 length, bool adds) {
  u64 i = thread_index() + (u64)blockIdx.x * blockDim.x, last = length / 4 - 1;
  if (i > last) return;
  u64 j = i + blockDim.x <= last ? i + blockDim.x : i;
  float4 a = load4<T>(x, i), b = load4<T>(x, j);
  if (adds) a = out[i] + a, b = out[j] + b;
  out[i] = a, out[j] = b;
}

KERNELS(widen, (float4 *out, const void *x, u64 length, u64 adds), (out, x, length, adds))

// RoPE.

DEVICE void turn(float &real, float &imaginary, float cosine, float sine) {
  float turned = real * cosine - imaginary * sine;
  imaginary = real * sine + imaginary * cosine;
  real = turned;
}

// Rotates `[tokens, heads, dim]` by `angles` `[positions, dim]`, whose cosines and sines are paired
// as the elements of a head are. `sign` is -1 for the backward pass. A thread takes 4 elements from
// each half of a head.
template <class T>
DEVICE void rope(uint2 *out, const uint2 *x, u64 length, const float4 *angles, u32 positions,
                 u32 heads, u32 dim, bool halves, float sign) {
  u64 i = thread_index(), half = dim / 8;
  if (8 * i >= length) return;
  u64 head = i / half, at = i + head * half;
  angles += head / heads % positions * 2 * half + i % half;
  float4 a = load4<T>(x, at), b = load4<T>(x, at + half);
  float4 p = __ldg(angles), q = __ldg(angles + half);
  if (halves) {
    turn(a.x, b.x, p.x, sign * q.x), turn(a.y, b.y, p.y, sign * q.y);
    turn(a.z, b.z, p.z, sign * q.z), turn(a.w, b.w, p.w, sign * q.w);
  } else {
    turn(a.x, a.y, p.x, sign * p.y), turn(a.z, a.w, p.z, sign * p.w);
    turn(b.x, b.y, q.x, sign * q.y), turn(b.z, b.w, q.z, sign * q.w);
  }
  out[at] = {T::pack(a.x, a.y), T::pack(a.z, a.w)};
  out[at + half] = {T::pack(b.x, b.y), T::pack(b.z, b.w)};
}

KERNELS(rope,
        (uint2 *out, const uint2 *x, u64 length, const float4 *angles, u64 positions, u64 heads,
         u64 dim, u64 halves, u64 sign),
        (out, x, length, angles, positions, heads, dim, halves, f32(sign)))

// SwiGLU.

// The approximate instructions are accurate to about 2^-22, and deterministic on one GPU model.
DEVICE float exponential(float x) {
  asm("ex2.approx.ftz.f32 %0, %1;" : "=f"(x) : "f"(x * 1.44269504f));
  return x;
}

DEVICE float sigmoid(float x) {
  asm("rcp.approx.ftz.f32 %0, %1;" : "=f"(x) : "f"(1.0f + exponential(-x)));
  return x;
}

// Threads beyond the end repeat the last vector, so that `note_peak` has whole warps.
template <class T>
DEVICE void swiglu(uint4 *out, const uint4 *gate, const uint4 *value, u64 length, u32 *peaks) {
  u64 i = min(thread_index(), length / 8 - 1);
  Floats<8> g = unpack<T>(__ldg(gate + i)), v = unpack<T>(__ldg(value + i));
  EACH(k, 8) v.at[k] *= g.at[k] * sigmoid(g.at[k]);
  note_peak(peaks, out[i] = pack<T>(v));
}

KERNELS(swiglu, (uint4 *out, const uint4 *gate, const uint4 *value, u64 length, u32 *peaks),
        (out, gate, value, length, peaks))

template <class T>
DEVICE void swiglu_backward(uint4 *of_gate, uint4 *of_value, const uint4 *gate, const uint4 *value,
                            const uint4 *gradient, u64 length, u32 *gate_peaks, u32 *value_peaks) {
  u64 i = min(thread_index(), length / 8 - 1);
  Floats<8> g = unpack<T>(__ldg(gate + i)), v = unpack<T>(__ldg(value + i));
  Floats<8> d = unpack<T>(__ldg(gradient + i));
  EACH(k, 8) {
    float s = sigmoid(g.at[k]), scaled = d.at[k] * s;
    v.at[k] *= scaled * (1.0f + g.at[k] * (1.0f - s));
    g.at[k] *= scaled;
  }
  note_peak(gate_peaks, of_gate[i] = pack<T>(v));
  note_peak(value_peaks, of_value[i] = pack<T>(g));
}

KERNELS(swiglu_backward,
        (uint4 *of_gate, uint4 *of_value, const uint4 *gate, const uint4 *value,
         const uint4 *gradient, u64 length, u32 *gate_peaks, u32 *value_peaks),
        (of_gate, of_value, gate, value, gradient, length, gate_peaks, value_peaks))

// Cross-entropy. The logits are the columns of the vocabulary from `first` on.

// Writes each row's logsumexp, and after all those each target's logit, or 0 if it is not among the
// columns. One warp per row; each thread keeps a running maximum and sum (arXiv 1805.02867).
template <class T>
DEVICE void logsumexp(float *out, const uint4 *logits, const u64 *targets, u64 rows, u64 width,
                      u64 first) {
  u64 row = thread_index() / 32;
  if (row >= rows) return;
  u32 lane = threadIdx.x % 32, vectors = width / 8;
  logits += row * vectors;
  // Finite, so that logits of -inf add zeros.
  float most = -3.40282347e38f, sum = 0;
  uint4 next = __ldg(logits + min(lane, vectors - 1));
  uint4 after = __ldg(logits + min(lane + 32, vectors - 1));
#pragma unroll 1
  for (u32 at = lane; at < vectors; at += 32) {
    Floats<8> x = unpack<T>(next);
    next = after;
    after = __ldg(logits + min(at + 64, vectors - 1));
    float before = most, part = 0;
    EACH(k, 8) most = fmaxf(most, x.at[k]);
    EACH(k, 8) part += exponential(x.at[k] - most);
    sum = sum * exponential(before - most) + part;
  }
  float own = most;
  EACH(k, 5) most = fmaxf(most, __shfl_xor_sync(~0u, most, 1 << k));
  sum *= exponential(own - most);
  EACH(k, 5) sum += __shfl_xor_sync(~0u, sum, 1 << k);
  if (lane != 0) return;
  out[row] = most + __log2f(sum) * 0.693147181f;
  u64 column = targets[row] - first;
  out[rows + row] = column < width ? T::low(((const unsigned short *)logits)[column]) : 0.0f;
}

KERNELS(logsumexp,
        (float *out, const uint4 *logits, const u64 *targets, u64 rows, u64 width, u64 first),
        (out, logits, targets, rows, width, first))

// The probabilities less one at the target, times `*factor`. A negative target is ignored.
template <class T>
DEVICE void cross_entropy_backward(uint4 *out, const uint4 *logits, const u64 *targets, u64 rows,
                                   u64 width, u64 first, const float *logs, const float *factor) {
  u64 i = thread_index(), vectors = width / 8, row = i / vectors;
  if (row >= rows) return;
  Floats<8> x = unpack<T>(__ldg(logits + i));
  u64 target = targets[row];
  u32 place = min(target - first - 8 * (i % vectors), 8ull);
  float log = logs[row], scale = (long long)target < 0 ? 0.0f : *factor;
  EACH(k, 8) x.at[k] = (exponential(x.at[k] - log) - (k == place ? 1.0f : 0.0f)) * scale;
  out[i] = pack<T>(x);
}

KERNELS(cross_entropy_backward,
        (uint4 *out, const uint4 *logits, const u64 *targets, u64 rows, u64 width, u64 first,
         const float *logs, const float *factor),
        (out, logits, targets, rows, width, first, logs, factor))

// NF4, in the records and with the tables of `quantize/nf4.rs`. One thread per word of 8 codes.

template <class T> DEVICE void store8(void *out, u64 i, Floats<8> v) { ((uint4 *)out)[i] = pack<T>(v); }

template <> __device__ __forceinline__ void store8<float>(void *out, u64 i, Floats<8> v) {
  ((float4 *)out)[2 * i] = {v.at[0], v.at[1], v.at[2], v.at[3]};
  ((float4 *)out)[2 * i + 1] = {v.at[4], v.at[5], v.at[6], v.at[7]};
}

// A record has 8 words of codes and their scale. Under double quantization it has 2,048 words of
// codes, 64 words of 8-bit scales, and the factor and the offset of those.
template <class T>
DEVICE void dequantize_nf4(void *out, const u32 *records, const float *tables, u64 length,
                           bool is_double) {
  u64 i = thread_index();
  if (8 * i >= length) return;
  u32 codes;
  float scale;
  if (is_double) {
    const u32 *record = records + i / 2048 * 2114;
    u32 word = i % 2048, block = word / 8;
    u32 byte = __ldg(record + 2048 + block / 4) >> block % 4 * 8 & 0xff;
    codes = __ldg(record + word);
    scale = __ldg(tables + 512 + byte) * f32(__ldg(record + 2112)) + f32(__ldg(record + 2113));
  } else {
    const u32 *record = records + i / 8 * 9;
    codes = __ldg(record + i % 8);
    scale = f32(__ldg(record + 8));
  }
  // A byte's first code is its high half. The first 16 pairs of the table end in the 16 values,
  // so all lookups hit one cache line.
  Floats<8> values;
  EACH(k, 8) values.at[k] = __ldg(tables + 2 * (codes >> 4 * (k ^ 1) & 15) + 1) * scale;
  store8<T>(out, i, values);
}

KERNELS(dequantize_nf4,
        (void *out, const u32 *records, const float *tables, u64 length, u64 is_double),
        (out, records, tables, length, is_double))

KERNEL dequantize_nf4_f32(void *out, const u32 *records, const float *tables, u64 length,
                          u64 is_double) {
  dequantize_nf4<float>(out, records, tables, length, is_double);
}
