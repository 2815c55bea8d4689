// Reads the text of PTX into kernels. Whatever it does not know is an error.
#pragma once

#include <sstream>

#include "arithmetic.hpp"

namespace ptx {

enum class Kind { compute, load, store, atomic, shuffle, ballot, barrier, branch, exit, trap };

struct Instruction {
  std::string name, label;
  Kind kind = Kind::compute;
  const Operation* operation = nullptr;  // also that of an atomic
  int operands[6] = {}, guard = -1;      // registers; an address takes two, which are added
  bool negated = false, shared = false, parameter = false, read_only = false;
  unsigned bytes = 0, target = 0;

  bool has(const char* part) const { return name.find(part) != std::string::npos; }
};

struct Variable {
  Word address, size;
};

struct Kernel {
  enum Special { kZero, kThread, kBlock, kBlocks, kSpecials };

  std::vector<Instruction> code;
  std::vector<Word> registers = std::vector<Word>(kSpecials);  // their first values
  std::vector<Variable> parameters;
  std::map<std::string, Variable> shared;
};

class Parser {
 public:
  std::map<std::string, Kernel> kernels;

  explicit Parser(const char* text) {
    std::istringstream lines(text);
    for (std::string line; std::getline(lines, line);) {
      std::istringstream statements(line.substr(0, line.find("//")));
      for (std::string one; std::getline(statements, one, ';');) statement(words_of(one));
    }
  }

 private:
  using Words = std::vector<std::string>;
  static constexpr Word kGarbage = 0xa5a5a5a5ffc5a5a5;  // NaN as a float

  static Words words_of(const std::string& statement) {
    std::string spaced;
    for (const char c : statement) {
      if (c == ']' && statement.find('+') == std::string::npos) spaced += " 0";
      spaced += std::strchr(",|[]+()", c) ? " "
                : std::strchr("{}", c)    ? std::string{' ', c, ' '}
                                          : std::string{c};
    }
    std::istringstream stream(spaced);
    Words words;
    for (std::string word; stream >> word;) words.push_back(word);
    return words;
  }

  static unsigned bytes_of(const std::string& typed) {
    return std::stoi(typed.substr(typed.rfind('.') + 2)) / 8;
  }

  void statement(Words words) {
    if (!words.empty() && words[0] == "{") scopes_.emplace_back(), words.erase(words.begin());
    if (words.empty()) return;
    const std::string& first = words[0];
    if (first == "}") return close_scope();
    if (first == ".param" || first == ".shared") return declare(words);
    if (first.back() == ':') {
      labels_[first.substr(0, first.size() - 1)] = kernel_->code.size();
    } else if (first == ".reg") {
      scopes_.back()[words[2]] = new_register(kGarbage);
    } else if (words.size() > 2 && words[1] == ".entry") {
      kernel_ = &kernels[words[2]];
      scopes_ = {{{"%tid.x", Kernel::kThread},
                  {"%ctaid.x", Kernel::kBlock},
                  {"%nctaid.x", Kernel::kBlocks}}};
    } else if (first[0] != '.') {
      instruction(words);
    }
  }

  void close_scope() {
    scopes_.pop_back();
    if (scopes_.size() > 1) return;
    for (Instruction& one : kernel_->code) {
      if (one.kind == Kind::branch) one.target = labels_.at(one.label);
    }
  }

  // Variables lie far apart, so that no wrong index reaches another.
  void declare(const Words& words) {
    const bool is_array = std::isdigit(words.back()[0]);
    const std::string& name = words[words.size() - (is_array ? 3 : 1)];
    const Word count = is_array ? std::stoul(words[words.size() - 2]) : 1;
    const Variable made = {++declared_ << 20,
                           count * bytes_of(words[words[1] == ".align" ? 3 : 1])};
    if (words[0] == ".shared") {
      shared_[name] = made;
    } else {
      kernel_->parameters.push_back(made);
      scopes_[0][name] = new_register(made.address);
    }
  }

  int new_register(Word value) {
    kernel_->registers.push_back(value);
    return kernel_->registers.size() - 1;
  }

  // Constants and addresses get registers too.
  int operand(const std::string& word) {
    for (auto scope = scopes_.rbegin(); scope != scopes_.rend(); ++scope) {
      if (scope->count(word)) return scope->at(word);
    }
    Word value = kGarbage;
    if (shared_.count(word)) {
      value = (kernel_->shared[word] = shared_[word]).address;
    } else if (word[0] == '0' && (word[1] == 'f' || word[1] == 'd')) {
      value = std::stoull(word.substr(2), nullptr, 16);
    } else if (std::isdigit(word[0]) || word[0] == '-') {
      value = std::stoull(word, nullptr, 0);
    } else if (word != "_" && (word[0] != '%' || !std::isdigit(word.back()))) {
      throw Error("unknown operand " + word);
    }
    return scopes_[0][word] = new_register(value);
  }

  // Joining two registers, or splitting one, in plain instructions.
  void move_halves(const Words& words) {
    const std::string half = std::to_string(4 * bytes_of(words[0]));
    if (words[2] == "{") return instruction({"bfi.b64", words[1], words[4], words[3], half, half});
    instruction({"mov.b64", words[2], words[5]});
    instruction({"shr.b64", words[3], words[5], half});
  }

  void instruction(Words words) {
    if (words.size() == 6 && words[0].rfind("mov.", 0) == 0) return move_halves(words);
    Instruction made;
    if (words[0][0] == '@') {
      made.negated = words[0][1] == '!';
      made.guard = operand(words[0].substr(1 + made.negated));
      words.erase(words.begin());
    }
    made.name = words[0], made.label = words.back();
    classify(made);
    if (made.kind == Kind::shuffle && words.size() == 6) words.insert(words.begin() + 2, "_");
    for (unsigned i = 1; i < words.size() && made.kind != Kind::branch; ++i) {
      made.operands[i - 1] = operand(words[i]);
    }
    kernel_->code.push_back(made);
  }

  static void classify(Instruction& made) {
    static const Operations operations = all_operations();
    static const std::map<std::string, Kind> kinds = {{"ld", Kind::load},
                                                      {"st", Kind::store},
                                                      {"atom", Kind::atomic},
                                                      {"bra", Kind::branch},
                                                      {"ret", Kind::exit},
                                                      {"trap", Kind::trap},
                                                      {"bar.sync", Kind::barrier},
                                                      {"bar.red.or.pred", Kind::barrier},
                                                      {"shfl.sync.up.b32", Kind::shuffle},
                                                      {"shfl.sync.bfly.b32", Kind::shuffle},
                                                      {"vote.sync.ballot.b32", Kind::ballot}};
    std::string name = made.name;
    for (const std::string& key : {name, name.substr(0, name.find('.'))}) {
      if (kinds.count(key)) made.kind = kinds.at(key);
    }
    if (made.kind >= Kind::load && made.kind <= Kind::atomic) {
      made.bytes = bytes_of(name), made.read_only = made.has(".nc");
      made.shared = made.has(".shared"), made.parameter = made.has(".param");
      if (name[name.rfind('.') + 1] == 's') throw Error("unknown instruction " + name);
    }
    if (made.kind == Kind::atomic) {
      name = made.has(".exch") ? "mov.b64" : name.substr(name.rfind('.', name.rfind('.') - 1) + 1);
    } else if (made.kind != Kind::compute) {
      return;
    }
    if (!operations.count(name)) throw Error("unknown instruction " + made.name);
    made.operation = &operations.at(name);
  }

  Kernel* kernel_ = nullptr;
  std::vector<std::map<std::string, int>> scopes_;
  std::map<std::string, unsigned> labels_;
  std::map<std::string, Variable> shared_;
  Word declared_ = 0;
};

}  // namespace ptx
