// Many tensors in one launch. The work is divided into blocks of 4,096 elements of one tensor. A
// table lists the tensors. `first` is the number of a tensor's first block, in ascending order.

#pragma once

#include "common/exact.cuh"

constexpr int BLOCK = 4096;

// The tensor to which a block belongs.
template <class Entry> __device__ __forceinline__ Entry find(const Entry* table, int tensors) {
  int low = 0, high = tensors;
  while (high - low > 1) {
    int middle = (low + high) / 2;
    if (table[middle].first <= blockIdx.x) low = middle;
    else high = middle;
  }
  return table[low];
}
