// The variables by which a test changes what the mock does. The README lists them.
#pragma once

#include <chrono>
#include <cstdlib>
#include <thread>

namespace mock {

inline double read_setting(const char* name) {
  const char* text = std::getenv(name);
  return text ? std::atof(text) : 0;
}

inline void sleep_for(double seconds) {
  std::this_thread::sleep_for(std::chrono::duration<double>(seconds));
}

}  // namespace mock
