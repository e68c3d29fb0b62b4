// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IMarketLens} from "../interfaces/IMarketLens.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {Job, Lease, Outcome, Position, RoundRecord, Settlement, StepTotals, Terms} from "../interfaces/Types.sol";
import {Fixture} from "./Fixture.sol";
import {Assertions} from "./Vm.sol";

/// @notice Plays random actions of all parties, and keeps its own books. An action that is refused just reverts.
// solhint-disable-next-line max-states-count
contract Handler is Fixture {
    struct JobBooks {
        uint256 paid; // With the burnt pay.
        uint256 fees;
        uint256 refund;
        uint256[2] stageSteps;
        uint256 falseUpdates;
    }

    struct MemberBooks {
        bool joined;
        uint256 recorded;
        uint256 held;
        uint256 frozen;
        uint256 released; // By passes and by the owner.
        uint256 passes;
        uint256 slots; // The most that it has held at once during its newest reservation.
    }

    // Settlements draw their numbers from so few that many are repeated.
    uint32 private constant NUMBERS = 12;

    /// @notice How often each state was reached.
    mapping(string state => uint256) public reached;

    address[] private _accounts;
    address[] private _workers;
    bytes32[] private _jobIds;
    mapping(bytes32 job => JobBooks) private _books;
    mapping(bytes32 job => mapping(uint32 number => bool)) private _isSettled;
    Lease[] private _leases;
    mapping(bytes32 job => address[]) private _members;
    mapping(bytes32 job => mapping(address worker => MemberBooks)) private _memberBooks;
    /// @dev Whether a record or a slash has named a lease of the account after the end of its reservation.
    mapping(address worker => bool) private _wasNamedLate;
    uint256 private _burntPay;
    uint256 private _stakeIn;
    uint256 private _stakeOut;
    uint256 private _seized;
    uint256 private _rewards;
    uint256 private _seed;
    uint40 private _time;

    function setUp() public override {
        super.setUp();
        _time = START;
        _jobIds.push(jobId);
        _accounts = [SUBMITTER, COORDINATOR, WORKER, RIVAL, verifier, judge];
        join(verifier);
        // The submitter and a verifier also work, so that roles overlap.
        _workers = [WORKER, RIVAL, SUBMITTER, verifier];
        _stakeIn = 4 * BONDED;
    }

    function act(uint256 seed) external {
        _seed = uint256(keccak256(abi.encode(seed, _time)));
        _time += uint40(_draw(10) == 0 ? _draw(2 * SLASHABLE) : _draw(100));
        vm.warp(_time);
        jobId = _jobIds[_drawRecent(_jobIds.length, 2)];
        uint256 choice = _draw(115);
        if (choice < 9) _post();
        else if (choice < 19) _accept();
        else if (choice < 44) _claim();
        else if (choice < 66) _record();
        else if (choice < 74) _leave();
        else if (choice < 80) _slash();
        else if (choice < 82) _replaceVerifier();
        else if (choice < 85) _close();
        else if (choice < 90) _refund(_jobIds[_draw(_jobIds.length)]);
        else if (choice < 100) _moveStake();
        else if (choice < 112) _settle();
        else _resolveSome();
    }

    /// @notice Ends everything with the owner's help alone, and withdraws. Only what is burnt may remain.
    function windDown() external {
        _time += DURATION + GRACE + SLASHABLE;
        vm.warp(_time);
        bytes32[] memory jobIds = market.listJobs(0, type(uint256).max);
        for (uint256 i = 0; i < jobIds.length; ++i) {
            jobId = jobIds[i];
            Position[] memory positions = lens.listJobPositions(jobId, 0, type(uint256).max);
            for (uint256 j = 0; j < positions.length; ++j) {
                if (positions[j].steps.held != 0) _resolve(positions[j].worker, false);
                if (positions[j].steps.frozen != 0) _resolve(positions[j].worker, true);
            }
            _refund(jobId);
        }
        for (uint256 i = 0; i < _accounts.length; ++i) {
            uint128 stake = getAccount(_accounts[i]).stake;
            if (stake > 0) _unbond(_accounts[i], stake);
        }
        _time += SLASHABLE;
        vm.warp(_time);
        for (uint256 i = 0; i < _accounts.length; ++i) {
            if (balanceOf(_accounts[i]) + getAccount(_accounts[i]).unbonding > 0) _withdraw(_accounts[i]);
        }
        assertEq(token.balanceOf(address(vault)), vault.burnt(), "what remains in the vault");
        assertEq(_stakeIn, _stakeOut + _seized, "stake in = stake out + seized");
        checkBooks();
    }

    function checkBooks() public view {
        uint256 stakes = 0;
        uint256 balances = 0;
        uint256 allReserved = 0;
        for (uint256 i = 0; i < _accounts.length; ++i) {
            (IStakeVault.Account memory account, uint128 reserved) = vault.getAccount(_accounts[i]);
            stakes += account.stake + account.unbonding;
            balances += account.balance;
            allReserved += reserved;
            if (!_wasNamedLate[_accounts[i]]) assertTrue(account.stake >= reserved / 2, "enough for all slashes");
        }
        assertEq(_stakeIn, _stakeOut + _seized + stakes, "stake in = stake out + seized + stake held");
        assertEq(_seized + _burntPay, _rewards + vault.burnt(), "seized + burnt pay = rewards + burnt");
        assertEq(
            token.balanceOf(address(vault)),
            stakes + balances + vault.escrow() + vault.burnt(),
            "the vault's money"
        );
        assertEq(reached["claim without stake"], 0, "claims without stake");
        assertEq(reached["settled twice"], 0, "numbers that have applied twice");
        assertEq(reached["settled without the right"], 0, "settlements of others than the job's admitted verifier");
        assertEq(reached["blocked settlement"], 0, "blocked settlements");
        uint256 unspent = 0;
        for (uint256 i = 0; i < _jobIds.length; ++i) {
            unspent += _checkJob(_jobIds[i]);
            allReserved -= _checkMembers(_jobIds[i]);
        }
        assertEq(allReserved, 0, "reserved stake = the reservations of all jobs");
        assertEq(vault.escrow(), unspent, "escrow = unspent budgets");
    }

    function _post() private {
        Terms memory terms = defaultTerms();
        terms.stages = uint16(1 + _draw(2));
        terms.steps = uint32(1 + _draw(40));
        terms.deadline = uint40(_time + 1 + _draw(4 * SLASHABLE));
        terms.replicas = _draw(4) == 0 ? 1 : 2;
        terms.price = uint96(1 + _draw(PRICE));
        terms.verifierPrice = uint96(_draw(500));
        terms.stake = MIN_STAKE;
        terms.deposit = uint96(MIN_DEPOSIT + _draw(MIN_DEPOSIT));
        terms.startFee = uint96(_draw(500));
        terms.storageFee = uint96(_draw(500));
        jobId = offer(terms);
        _jobIds.push(jobId);
        if (_draw(3) != 0) _accept();
    }

    function _accept() private {
        _closeAndBook(emptyRecord());
    }

    function _claim() private {
        address worker = _workers[_draw(_workers.length)];
        // A banned worker comes back with a new account.
        if (vault.bannedAt(worker) != 0) worker = _addWorker();
        address sender = _draw(2) == 0 ? worker : HOT_KEY;
        setHotKey(worker, HOT_KEY, uint128(_draw(BONDED)));
        uint16 slot = uint16(_draw(4));
        MemberBooks storage books = _memberBooks[jobId][worker];
        if (getPosition(worker).reserved == 0) books.slots = 0;
        vm.prank(sender);
        market.claimSlot(jobId, slot, worker);
        if (!books.joined) _members[jobId].push(worker);
        books.joined = true;
        (, , IMarketLens.Slot[] memory slots) = lens.getJob(jobId);
        if (_countHeld(slots, worker) > books.slots) ++books.slots;
        (IStakeVault.Account memory account, uint128 reserved) = vault.getAccount(worker);
        if (reserved > account.stake) ++reached["claim without stake"];
        _leases.push(getSlot(slot).newest);
        if (getSlot(slot).newest.id.lease > 1) ++reached["slot claimed again"];
    }

    function _addWorker() private returns (address worker) {
        worker = address(uint160(0x6000 + _workers.length));
        join(worker);
        _stakeIn += BONDED;
        _workers.push(worker);
        _accounts.push(worker);
    }

    function _record() private {
        Lease memory lease = _drawLease();
        (Job memory job, Terms memory terms, ) = lens.getJob(jobId);
        uint256 stage = lease.id.slot % terms.stages;
        uint32 steps = _draw(6) == 0 ? job.stepsLeft[stage] : uint32(_draw(12));
        RoundRecord memory record = payRecord(lease.id, steps);
        if (_draw(3) == 0) record.dropped = dropRecord(lease.id).dropped;
        if (_draw(2) == 0) record.faulty = record.dropped;
        record.last = _draw(12) == 0;

        uint256 due = 0;
        if (record.dropped.length > 0 && !lease.dropped) {
            bool isPaid = lease.earned + steps > 0;
            if (record.faulty.length > 0 || !isPaid) due = _cap(lease.worker, terms.deposit);
            else ++reached["deposit kept"];
        }
        _noteIfLate(lease.worker);
        _closeAndBook(record);
        _seized += due;
        if (due > 0) ++reached["deposit burnt"];
        _books[jobId].stageSteps[stage] += steps;
        _memberBooks[jobId][lease.worker].recorded += steps;
        if (!getPosition(lease.worker).slashed) _memberBooks[jobId][lease.worker].held += steps;

        ++reached["record"];
        if (record.last) ++reached["last record"];
        if (record.dropped.length > 0) ++reached["drop"];
        if (_time >= job.closesAt) ++reached["record in the grace period"];
        if (_time >= lease.endsAt) ++reached["pay after the end of a lease"];
        if (lease.slashed) ++reached["pay after a slash"];
        if (steps == job.stepsLeft[stage]) ++reached["all steps of a stage paid"];
    }

    function _closeAndBook(RoundRecord memory record) private {
        uint256 balancesBefore = _sumBalances();
        uint256 feesBefore = balanceOf(COORDINATOR);
        (, Terms memory terms, ) = lens.getJob(jobId);
        vm.prank(terms.verifier);
        market.closeRound(record);
        _bookPay(balancesBefore, feesBefore);
    }

    /// @dev Sends one or two settlements, at times with a used number or from the judge.
    function _settle() private {
        Settlement[] memory settlements = new Settlement[](1 + _draw(2));
        address worker = _drawUnpaidWorker();
        if (_draw(3) == 0) {
            _endJob();
            _refund(jobId);
        }
        bool isRepeated = false;
        for (uint256 i = 0; i < settlements.length; ++i) {
            uint32 number = uint32(1 + _draw(NUMBERS));
            settlements[i] = Settlement(number, worker, uint48(_draw(12)), Outcome(_draw(4)), uint32(_draw(3)));
            if (_isSettled[jobId][number] || (i == 1 && number == settlements[0].number)) isRepeated = true;
        }
        _sendSettlements(settlements, isRepeated);
    }

    function _sendSettlements(Settlement[] memory settlements, bool isRepeated) private {
        (, Terms memory terms, ) = lens.getJob(jobId);
        address sender = _draw(8) == 0 ? judge : terms.verifier;
        // All earlier verifiers were removed.
        bool hasRight = sender == terms.verifier && sender == verifier;
        uint256 balancesBefore = _sumBalances();
        uint256 feesBefore = balanceOf(COORDINATOR);
        vm.prank(sender);
        try market.settle(jobId, settlements) {
            if (isRepeated) ++reached["settled twice"];
            if (!hasRight) ++reached["settled without the right"];
            _bookPay(balancesBefore, feesBefore);
            for (uint256 i = 0; i < settlements.length; ++i) _bookSettlement(settlements[i], terms.price);
        } catch {
            if (!hasRight) ++reached["sender refused"];
            else ++reached[isRepeated ? "number refused" : "blocked settlement"];
        }
    }

    function _bookSettlement(Settlement memory settlement, uint256 price) private {
        MemberBooks storage books = _memberBooks[jobId][settlement.worker];
        _isSettled[jobId][settlement.number] = true;
        if (settlement.outcome == Outcome.Failed && settlement.firstMergedRound != 0) ++_books[jobId].falseUpdates;
        uint256 steps = settlement.steps < books.held ? settlement.steps : books.held;
        if (steps == 0) return;
        if (steps < books.held) ++reached["settlement in part"];
        if (steps < settlement.steps) ++reached["settlement of more than is held"];
        if (_books[jobId].refund > 0) ++reached["settlement after a refund"];
        books.held -= steps;
        if (settlement.outcome == Outcome.Passed) {
            books.released += steps;
            ++books.passes;
        } else if (settlement.outcome == Outcome.Spoiled) {
            _books[jobId].paid += price * steps;
            _burntPay += price * steps;
            ++reached["pay burnt"];
        } else {
            books.frozen += steps;
        }
    }

    function _resolveSome() private {
        address worker = _drawUnpaidWorker();
        _endJob();
        if (getJob().payroll.steps.held > 0) _time += SLASHABLE;
        vm.warp(_time);
        _resolve(worker, _draw(2) == 0);
        ++reached["decision of the owner"];
    }

    function _resolve(address worker, bool frozen) private {
        bool release = _draw(2) == 0;
        uint256 balancesBefore = _sumBalances();
        uint256 feesBefore = balanceOf(COORDINATOR);
        vm.prank(OWNER);
        market.resolvePay(jobId, worker, frozen, release);
        _bookPay(balancesBefore, feesBefore);
        MemberBooks storage books = _memberBooks[jobId][worker];
        if (release) books.released += frozen ? books.frozen : books.held;
        if (frozen) books.frozen = 0;
        else books.held = 0;
    }

    function _endJob() private {
        if (_time < getJob().endsAt) _closeAndBook(lastRecord());
    }

    function _noteIfLate(address worker) private {
        if (getPosition(worker).reserved == 0) _wasNamedLate[worker] = true;
    }

    function _bookPay(uint256 balancesBefore, uint256 feesBefore) private {
        uint256 fee = balanceOf(COORDINATOR) - feesBefore;
        _books[jobId].fees += fee;
        _books[jobId].paid += _sumBalances() - balancesBefore - fee;
    }

    function _leave() private {
        Lease memory lease = _drawLease();
        leaveSlot(lease.worker, lease.id);
    }

    function _slash() private {
        Lease memory lease = _drawLease();
        if (_draw(3) == 0) _endJob();
        (, Terms memory terms, ) = lens.getJob(jobId);
        (IStakeVault.Account memory account, uint128 reserved) = vault.getAccount(lease.worker);
        if (account.stake > reserved && _draw(4) != 0) _unbond(lease.worker, account.stake - reserved);
        _noteIfLate(lease.worker);
        uint256 due = (terms.stake * _memberBooks[jobId][lease.worker].slots) / 2;
        if (_wasNamedLate[lease.worker]) due = _cap(lease.worker, due);
        if (getPosition(lease.worker).steps.held > 0) ++reached["slash with held pay"];
        uint256 feesBefore = balanceOf(COORDINATOR);
        uint256 balancesBefore = _sumBalances();
        uint256 unbondingBefore = getAccount(lease.worker).unbonding;
        sendSlash(encodeSlash(makeReport(terms.verifier, lease.id), only(judge)));
        _memberBooks[jobId][lease.worker].held = 0;
        _memberBooks[jobId][lease.worker].frozen = 0;
        _seized += due;
        uint256 reward = 2 * (due / 10);
        _rewards += reward;
        _bookPay(balancesBefore + reward, feesBefore);
        ++reached["slash"];
        if (getAccount(lease.worker).unbonding < unbondingBefore) ++reached["slash of unbonding stake"];
    }

    /// @dev Later jobs get a new verifier, and earlier ones end.
    function _replaceVerifier() private {
        remove(verifier);
        verifier = admit(makeSigner(1000 + _accounts.length));
        _accounts.push(verifier);
        if (getJob().lacksVerifier) ++reached["job ended by a removal"];
    }

    function _close() private {
        uint256 balanceBefore = balanceOf(SUBMITTER);
        closeJob();
        _books[jobId].refund += balanceOf(SUBMITTER) - balanceBefore;
        ++reached["job closed early"];
    }

    function _refund(bytes32 job) private {
        uint256 balanceBefore = balanceOf(SUBMITTER);
        market.refundJob(job);
        _books[job].refund += balanceOf(SUBMITTER) - balanceBefore;
        if (_books[job].paid > 0) ++reached["refund after pay"];
    }

    function _moveStake() private {
        address account = _draw(2) == 0 ? _workers[_draw(_workers.length)] : _drawLease().worker;
        uint256 choice = _draw(4);
        if (choice < 2) {
            uint128 amount = uint128(_draw(BONDED));
            vm.prank(account);
            vault.deposit(amount);
            _stakeIn += amount;
        } else if (choice == 2) {
            (IStakeVault.Account memory before, uint128 reserved) = vault.getAccount(account);
            _unbond(account, before.stake - reserved);
        } else {
            _withdraw(account);
        }
    }

    function _unbond(address account, uint128 amount) private {
        IStakeVault.Account memory before = getAccount(account);
        unbond(account, amount);
        if (_time >= before.unbondingEndsAt) _stakeOut += before.unbonding;
    }

    function _withdraw(address account) private {
        IStakeVault.Account memory before = getAccount(account);
        withdraw(account);
        if (_time >= before.unbondingEndsAt) _stakeOut += before.unbonding;
    }

    function _cap(address account, uint256 amount) private view returns (uint256) {
        uint256 held = getAccount(account).stake + getAccount(account).unbonding;
        return amount < held ? amount : held;
    }

    /// @dev Also makes the lease's job the present one.
    function _drawLease() private returns (Lease memory) {
        Lease memory claimed = _leases[_drawRecent(_leases.length, 3)];
        jobId = claimed.job;
        return market.getLease(jobId, claimed.id);
    }

    /// @dev Prefers a recent account with held or frozen pay, and makes its job the present one.
    function _drawUnpaidWorker() private returns (address) {
        for (uint256 i = _leases.length; i > 0 && i + 8 > _leases.length; --i) {
            jobId = _leases[i - 1].job;
            StepTotals memory steps = getPosition(_leases[i - 1].worker).steps;
            if (steps.held > 0 || (steps.frozen > 0 && _draw(2) == 0)) return _leases[i - 1].worker;
        }
        return _drawLease().worker;
    }

    function _drawRecent(uint256 length, uint256 window) private returns (uint256) {
        return length - 1 - _draw(length < window ? length : window);
    }

    function _draw(uint256 bound) private returns (uint256) {
        _seed = uint256(keccak256(abi.encode(_seed)));
        return _seed % bound;
    }

    function _checkJob(bytes32 id) private view returns (uint256 unspent) {
        (Job memory job, Terms memory terms, ) = lens.getJob(id);
        JobBooks memory books = _books[id];
        unspent = job.budget - books.paid - books.fees - books.refund;
        if (job.refunded) assertEq(unspent, 0, "budget = paid + fees + refund");
        uint256 undecided = job.payroll.steps.held + job.payroll.steps.frozen;
        assertTrue(unspent >= undecided * terms.price, "the escrow covers the held and the frozen pay");
        assertEq(_sumSteps(job.payroll.steps), books.stageSteps[0] + books.stageSteps[1], "each step has one state");
        assertEq(job.refund, books.refund, "refund");
        assertEq(job.paid, books.paid, "paid");
        assertEq(job.payroll.falseUpdates, books.falseUpdates, "false updates");
        assertTrue(job.closesAt <= terms.deadline, "closes by the deadline");
        assertTrue(books.stageSteps[0] <= terms.steps && books.stageSteps[1] <= terms.steps, "steps of a stage");
    }

    function _checkMembers(bytes32 id) private view returns (uint256 reserved) {
        if (_members[id].length == 0) return 0;
        (, , IMarketLens.Slot[] memory slots) = lens.getJob(id);
        Position[] memory positions = lens.listJobPositions(id, 0, type(uint256).max);
        assertEq(positions.length, _members[id].length, "a job's accounts");
        for (uint256 i = 0; i < positions.length; ++i) {
            Position memory position = positions[i];
            assertEq(position.worker, _members[id][i], "a job's account");
            MemberBooks memory books = _memberBooks[id][position.worker];
            assertEq(_sumSteps(position.steps), books.recorded, "an account's steps");
            assertEq(position.steps.released, books.released, "no release without a pass or the owner");
            assertEq(position.steps.held, books.held, "held steps");
            assertEq(position.steps.frozen, books.frozen, "frozen steps");
            assertEq(position.passes, books.passes, "passes");
            bool isAtRisk = position.steps.held > 0 || _countHeld(slots, position.worker) > 0;
            if (isAtRisk || position.reserved != 0) {
                uint256 stake = id == _jobIds[0] ? STAKE : MIN_STAKE;
                assertEq(position.reserved, books.slots * stake, "slots and held pay reserve stake");
            }
            reserved += position.reserved;
        }
    }

    function _countHeld(IMarketLens.Slot[] memory slots, address worker) private pure returns (uint256 count) {
        for (uint256 i = 0; i < slots.length; ++i) {
            if (!slots[i].vacant && slots[i].newest.worker == worker) ++count;
        }
    }

    function _sumSteps(StepTotals memory steps) private pure returns (uint256) {
        return steps.held + steps.released + steps.frozen + steps.burnt + steps.returned;
    }

    function _sumBalances() private view returns (uint256 total) {
        for (uint256 i = 0; i < _accounts.length; ++i) total += balanceOf(_accounts[i]);
    }
}

contract InvariantsTest is Assertions {
    struct FuzzSelector {
        address addr;
        bytes4[] selectors;
    }

    Handler private _handler;

    function setUp() public {
        _handler = new Handler();
        _handler.setUp();
    }

    function targetContracts() public view returns (address[] memory targets) {
        targets = new address[](1);
        targets[0] = address(_handler);
    }

    function targetSelectors() public view returns (FuzzSelector[] memory targets) {
        targets = new FuzzSelector[](1);
        targets[0] = FuzzSelector(address(_handler), new bytes4[](1));
        targets[0].selectors[0] = Handler.act.selector;
    }

    function invariant_TheBooksBalance() public view {
        _handler.checkBooks();
    }

    /// @dev Hardhat calls this at the end of each random history. No state is without a way out.
    function afterInvariant() public {
        _handler.windDown();
    }

    function test_RandomHistoriesReachTheDeepStates() public {
        for (uint256 seed = 0; seed < 1500; ++seed) {
            try _handler.act(seed) {} catch {}
        }
        string[23] memory states = [
            "slot claimed again",
            "record",
            "last record",
            "drop",
            "record in the grace period",
            "pay after the end of a lease",
            "pay after a slash",
            "all steps of a stage paid",
            "deposit burnt",
            "deposit kept",
            "slash",
            "slash of unbonding stake",
            "job ended by a removal",
            "slash with held pay",
            "pay burnt",
            "number refused",
            "sender refused",
            "settlement in part",
            "settlement of more than is held",
            "settlement after a refund",
            "decision of the owner",
            "job closed early",
            "refund after pay"
        ];
        for (uint256 i = 0; i < states.length; ++i) {
            vm.snapshotValue("reached", states[i], _handler.reached(states[i]));
        }
        for (uint256 i = 0; i < states.length; ++i) assertTrue(_handler.reached(states[i]) > 0, states[i]);
        _handler.checkBooks();
        _handler.windDown();
    }
}
