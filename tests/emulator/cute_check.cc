// Compares our wgmma descriptors (kernels/common/descriptor.cuh) and the interpreter's operand layouts
// (sass/layouts.h) with NVIDIA's CuTe, compiled for the host. The kernels and the interpreter could
// otherwise share a misreading of the manual. `cargo xtask check-cute` runs it.
#include <cstdio>
#include <cute/tensor.hpp>
// After tensor.hpp, on which they depend.
#include <cute/atom/mma_traits_sm80.hpp>
#include <cute/atom/mma_traits_sm90_gmma.hpp>

#include "../../kernels/common/descriptor.cuh"
#include "sass/layouts.h"

namespace {

using namespace cute;
using GMMA::Major;

alignas(1024) bfloat16_t shared_memory[128 * 128];
int failures = 0;

void report(const char* what, const char* of, int differences) {
  fprintf(stderr, "%s of %s: %d differences\n", what, of, differences);
  failures += differences != 0;
}

// An operand with OUTPUTS rows or columns and K terms, as the TMA's boxes lie in shared memory.
// `leading` is what the kernels pass to `descriptor`.
template <Major MAJOR, int OUTPUTS, int K> void check_operand(const char* name, uint32_t leading) {
  constexpr bool IS_TRANSPOSED = MAJOR == Major::MN;
  using Atom = conditional_t<IS_TRANSPOSED, GMMA::Layout_MN_SW128_Atom<bfloat16_t>,
                             GMMA::Layout_K_SW128_Atom<bfloat16_t>>;
  const auto layout = tile_to_shape(Atom{}, Shape<Int<OUTPUTS>, Int<K>>{}, Step<_2, _1>{});
  const auto tile = make_tensor(make_smem_ptr(shared_memory), layout);
  const uint64_t ours = hopper::descriptor(0, leading);

  int differences = 0;
  for (int k = 0; k < K; k++) {
    const int step_bytes = 16 * (IS_TRANSPOSED ? 128 : sizeof(bfloat16_t));
    const sass::MatrixDescriptor step(hopper::further(ours, k / 16 * step_bytes));
    for (int i = 0; i < OUTPUTS; i++) {
      const uint32_t address = (&tile(i, k) - shared_memory) * sizeof(bfloat16_t);
      differences += address != step.address(IS_TRANSPOSED, i, k % 16);
    }
  }
  report("addresses", name, differences);

  const auto first_step = local_tile(tile, Shape<Int<OUTPUTS>, _16>{}, make_coord(0, 0));
  GmmaDescriptor theirs = GMMA::make_gmma_desc<MAJOR>(first_step);
  // A host has no shared addresses.
  constexpr uint32_t START = 0x2a400;
  theirs.bitfield.start_address_ = START >> 4;
  // Only a transposed operand of several boxes uses this field.
  if (!IS_TRANSPOSED || OUTPUTS == 64) theirs.bitfield.leading_byte_offset_ = leading >> 4;
  report("descriptor", name, theirs.desc_ != hopper::descriptor(START, leading));
}

// CuTe's layout maps a thread and its element to an index in the column-major matrix.
template <class Layout> void check_fragments(const char* name) {
  const int threads = size<0>(Layout{}), rows = threads / 32 * 16;
  int differences = 0;
  for (int thread = 0; thread < threads; thread++) {
    for (int i = 0; i < size<1>(Layout{}); i++) {
      const auto [row, column] = sass::fragment_coordinate(thread % 32, i);
      differences += Layout{}(thread, i) != thread / 32 * 16 + row + rows * column;
    }
  }
  report("fragments", name, differences);
}

template <class Layout> void check_right_fragments(const char* name) {
  int differences = 0;
  for (int lane = 0; lane < 32; lane++) {
    for (int i = 0; i < size<1>(Layout{}); i++) {
      const auto [k, column] = sass::right_fragment_coordinate(lane, i);
      differences += Layout{}(lane, i) != column + 8 * k;
    }
  }
  report("fragments", name, differences);
}

}  // namespace

int main() {
  constexpr uint32_t BOX_BYTES = 64 * 64 * sizeof(bfloat16_t);
  check_operand<Major::K, 64, 64>("64 outputs along k", 0);
  check_operand<Major::K, 128, 64>("128 outputs along k", BOX_BYTES);
  check_operand<Major::MN, 64, 64>("64 outputs across k", 0);
  check_operand<Major::MN, 128, 64>("128 outputs across k", BOX_BYTES);
  check_operand<Major::MN, 128, 128>("attention's values", 2 * BOX_BYTES);
  check_fragments<GMMA::ALayout_64x16>("wgmma's left operand");
  check_fragments<GMMA::CLayout_64x64>("wgmma's 64 x 64 sums");
  check_fragments<GMMA::CLayout_64x128>("wgmma's 64 x 128 sums");
  using Mma = MMA_Traits<SM80_16x8x16_F32BF16BF16F32_TN>;
  check_fragments<Mma::ALayout>("mma.sync's left operand");
  check_right_fragments<Mma::BLayout>("mma.sync's right operand");
  check_fragments<Mma::CLayout>("mma.sync's sums");
  return failures != 0;
}
